# shellcheck shell=bash
# Sets up cross-compilation and emulation for arm64 on an x86-64 Debian machine. Source it after scripts/lib.
# Packages that could conflict with installed ones are unpacked under the target directory instead.

arm64_triple=aarch64-unknown-linux-gnu
arm64_sysroot=/usr/aarch64-linux-gnu
arm64_tools=${target:?}/tools/arm64
rust_version=$(sed --quiet 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
conda_rust=$arm64_tools/rust-$rust_version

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

# Selects conda-forge's compiler, and downloads it on first use. A standard library works only with the
# compiler that built it, so both come from there.
use_conda_rust() {
    local dir=$conda_rust
    if [ ! -d "$dir" ]; then
        rm --recursive --force "$dir.partial"
        if ! command -v micromamba >/dev/null ||
            ! micromamba create --yes --quiet --prefix "$dir.partial" --override-channels --channel conda-forge \
                "rust>=$rust_version" "rust-std-$arm64_triple>=$rust_version" >&2; then
            echo "found no Rust $rust_version or later for arm64: make \`rustup target add $arm64_triple\` work," \
                "or install micromamba with access to that version on conda-forge, or set RUSTC to such a compiler" >&2
            return 1
        fi
        mv "$dir.partial" "$dir"
    fi
    export RUSTC=$dir/bin/rustc
}

# Makes the Cargo commands that follow build for arm64.
use_arm64_toolchain() {
    need cc:gcc aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu >&2
    [ -e $arm64_sysroot/include/stdio.h ] || install_packages libc6-dev-arm64-cross >&2
    if [ ! -d "$("${RUSTC:-rustc}" --print target-libdir --target $arm64_triple)" ]; then
        if [ -d "$conda_rust" ] || ! rustup target add $arm64_triple; then use_conda_rust; fi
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
