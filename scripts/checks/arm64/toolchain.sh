# shellcheck shell=bash
# Sets up cross-compilation and emulation for arm64 on an x86-64 Debian machine. Source it after scripts/lib.
# Packages that could conflict with installed ones are unpacked under the target directory instead.

arm64_triple=aarch64-unknown-linux-gnu
arm64_sysroot=/usr/aarch64-linux-gnu
arm64_tools=${target:?}/tools/arm64
# Debian's compiler is unpacked again when the project's compiler changes.
debian_rust=$arm64_tools/rust-for-$(cargo --version | cut --delimiter ' ' --fields 2)

# Private package lists, so that dpkg needs no foreign architecture.
apt_options=(
    -o "Dir::State::Lists=$arm64_tools/apt" -o "Dir::Cache=$arm64_tools/apt-cache"
    -o APT::Architectures::=amd64 -o APT::Architectures::=arm64
)

update_package_lists() {
    mkdir --parents "$arm64_tools"/apt/partial "$arm64_tools"/apt-cache
    apt-get "${apt_options[@]}" update --quiet=2
}

# Creates a directory with the contents of packages. Arguments: the directory, the packages.
unpack_packages() {
    local dir=$1 package; shift
    echo "unpacking: $*" >&2
    rm --recursive --force "$dir.partial"
    mkdir --parents "$dir.partial"
    (cd "$dir.partial" && apt-get "${apt_options[@]}" download --quiet=2 "$@")
    for package in "$dir.partial"/*.deb; do
        dpkg-deb --extract "$package" "$dir.partial"
        rm "$package"
    done
    mv "$dir.partial" "$dir"
}

# Prints the given packages and those of their dependencies that are not installed.
with_missing_dependencies() {
    apt-get "${apt_options[@]}" install --simulate --reinstall --no-install-recommends "$@" |
        awk '$1 == "Inst" { print $2 }'
}

# Writes a script that runs a command with the script's arguments appended. Arguments: its path, the command.
write_wrapper() {
    local path=$1; shift
    printf '#!/bin/bash\nexec %s "$@"\n' "${*@Q}" >"$path"
    chmod +x "$path"
}

# Debian's standard library works only with Debian's compiler, so this selects both.
use_debian_rust() {
    local dir=$debian_rust packages
    if [ ! -d "$dir" ]; then
        update_package_lists
        mapfile -t packages < <(with_missing_dependencies rustc-web libstd-rust-web-dev)
        unpack_packages "$dir" "${packages[@]}" libstd-rust-web-dev:arm64
    fi
    export RUSTC=$dir/rustc
    write_wrapper "$RUSTC" \
        env "LD_LIBRARY_PATH=$dir/usr/lib/x86_64-linux-gnu" "$dir/usr/bin/rustc" --sysroot "$dir/usr"
}

# Makes the Cargo commands that follow build for arm64.
use_arm64_toolchain() {
    need cc:gcc aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu >&2
    [ -e $arm64_sysroot/include/stdio.h ] || install_packages libc6-dev-arm64-cross >&2
    if [ ! -d "$("${RUSTC:-rustc}" --print target-libdir --target $arm64_triple)" ]; then
        if [ -d "$debian_rust" ] || ! rustup target add $arm64_triple; then use_debian_rust; fi
    fi
    export CARGO_BUILD_TARGET=$arm64_triple
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
}

# Sets $emulator to the command that runs an arm64 program, and makes Cargo use it. The Cortex-A72 of the
# Raspberry Pi 4 implements only ARMv8.0, so newer instructions fail.
use_arm64_emulator() {
    need qemu-aarch64:qemu-user >&2
    [ -e $arm64_sysroot/lib/libgcc_s.so.1 ] || install_packages libgcc-s1-arm64-cross >&2
    emulator=(qemu-aarch64 -cpu cortex-a72 -L "$arm64_sysroot")
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=${emulator[*]}
}
