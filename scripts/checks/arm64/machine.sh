# shellcheck shell=bash
# Runs commands on Debian's arm64 kernel under qemu-system-aarch64. Source it after toolchain.sh.
# The machine has one CPU, an ext4 disk with BusyBox, and no network interface except loopback.

# The modules that the disk needs unless they are built in, in dependency order.
kernel_modules=(virtio virtio_ring virtio_mmio virtio_blk crc16 crc32c_generic mbcache jbd2 ext4)

# Downloads QEMU, BusyBox and a kernel of the given flavor, unless that has been done.
unpack_machine() {
    local flavor=$1 packages kernel
    [ ! -d "${arm64_tools:?}/linux-$flavor" ] || return 0
    update_package_lists
    if [ ! -d "$arm64_tools/qemu" ]; then
        mapfile -t packages < <(with_missing_dependencies qemu-system-arm)
        unpack_packages "$arm64_tools/qemu" "${packages[@]}"
    fi
    [ -d "$arm64_tools/busybox" ] || unpack_packages "$arm64_tools/busybox" busybox-static:arm64
    # The release's default kernel if it has this flavor, and otherwise its newer one.
    kernel=$(apt-cache "${apt_options[@]:?}" depends "^linux-image-([0-9]+\.[0-9]+-)?$flavor\$:arm64" |
        awk '$1 == "Depends:" && $2 ~ /^linux-image/ { print $2 }' | sort --version-sort | sed --quiet 1p)
    unpack_packages "$arm64_tools/linux-$flavor" "${kernel:?Debian has no $flavor kernel}"
}

# Prints an initial RAM disk. Arguments: the kernel's directory, a scratch directory.
build_initrd() {
    local kernel=$1 tree=$2 module file number=10
    install -D "$(find "$arm64_tools/busybox" -path '*/bin/busybox')" "$tree/bin/busybox"
    install scripts/checks/arm64/init "$tree/init"
    for module in "${kernel_modules[@]}"; do
        file=$(find "$kernel" -name "$module.ko*") number=$((number + 1))
        [ -z "$file" ] || xz --decompress --stdout --force "$file" >"$tree/$number-$module.ko"
    done
    (cd "$tree" && find . | cpio --quiet --create --format newc)
}

# Runs the shell commands on standard input, and fails if one of them does. Arguments: the kernel flavor, then
# the absolute paths of the files and directories that the commands need.
run_in_machine() {
    local flavor=$1; shift
    local dir=${work:?}/machine kernel=$arm64_tools/linux-$flavor qemu=$arm64_tools/qemu PATH=$PATH:/sbin
    mkdir --parents "$dir"/disk/lib
    cat >"$dir/disk/commands"
    need cpio:cpio mkfs.ext4:e2fsprogs xz:xz-utils
    unpack_machine "$flavor"
    build_initrd "$kernel" "$dir/initrd" >"$dir/initrd.cpio"
    cp "${arm64_sysroot:?}"/lib/{ld-linux-aarch64,libc,libm,libgcc_s}.so.* "$dir/disk/lib"
    cp --recursive --parents "$@" "$dir/disk"
    mkfs.ext4 -q -d "$dir/disk" "$dir/disk.img" 8G >/dev/null
    # Unlike the Cortex-A72, the Raspberry Pi 5's Cortex-A76 supports 16 KiB pages. With -icount, the clock
    # advances by 1 ns per instruction. In real time, the executor's time slices would expire unused.
    LD_LIBRARY_PATH=$qemu/usr/lib/x86_64-linux-gnu:$qemu/lib/x86_64-linux-gnu \
        timeout --foreground 30m "$qemu/usr/bin/qemu-system-aarch64" \
        -machine virt -cpu cortex-a76 -m 3G -icount shift=0,sleep=off \
        -nodefaults -display none -serial stdio -no-reboot \
        -kernel "$kernel"/boot/vmlinuz-* -initrd "$dir/initrd.cpio" -append 'console=ttyAMA0 quiet panic=-1' \
        -drive "file=$dir/disk.img,format=raw,if=none,id=disk,cache=unsafe" \
        -device virtio-blk-device,drive=disk </dev/null | tee "$dir/console"
    grep --quiet '^all commands succeeded' "$dir/console"
    rm --recursive --force "$dir"
}
