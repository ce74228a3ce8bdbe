# shellcheck shell=bash
# Builds against the oldest supported C library, because a program runs only on the glibc that it was linked
# with and on later ones. Source it after scripts/lib.
#
# The compilers are the machine's own. Only the headers and libraries differ: they are those of Enterprise
# Linux 8, as conda-forge packages them.

# RHEL 8 has the oldest glibc among the supported releases of Debian, Ubuntu and RHEL.
oldest_glibc=2.28

# Sets $sysroot to a directory with the old headers and libraries, and $processor to Rust's name for the
# architecture. Downloads them on first use. Argument: amd64 or arm64.
install_sysroot() {
    local platform builds build headers_build libgcc_build
    case $1 in
        amd64) processor=x86_64 platform=linux-64 builds=h4ee821c_9-he073ed8_9-he0feb66_20 ;;
        arm64) processor=aarch64 platform=linux-aarch64 builds=h585391f_9-h05a177a_9-h8acb6b2_18 ;;
        *) echo "there is no sysroot for $1; use amd64 or arm64" >&2; return 2 ;;
    esac
    IFS=- read -r build headers_build libgcc_build <<<"$builds"
    # Cargo rebuilds when the compiler's path changes, so the path names the versions.
    sysroot=${target:?}/tools/sysroot-$processor-$oldest_glibc-$builds
    [ ! -d "$sysroot" ] || return 0

    command -v micromamba >/dev/null || {
        echo "micromamba must be installed to fetch glibc; see docs/install.md#build-the-packages" >&2
        return 1
    }
    echo "downloading glibc $oldest_glibc for $1" >&2
    local dir=$sysroot.partial
    rm --recursive --force "$dir"
    # The machine's own libgcc_s, which Rust unwinds with, needs a newer glibc.
    micromamba create --yes --quiet --prefix "$dir" --override-channels --channel conda-forge --no-deps \
        --platform $platform "sysroot_$platform=$oldest_glibc=$build" \
        "kernel-headers_$platform=4.18.0=$headers_build" "libgcc=15.2.0=$libgcc_build" >&2
    cp "$dir/lib/libgcc_s.so.1" "$dir/$processor-conda-linux-gnu/sysroot/lib64"
    mv "$dir/$processor-conda-linux-gnu/sysroot" "$sysroot"
    rm --recursive --force "$dir"
}

# Makes the Cargo commands that follow compile C and link against the sysroot. Arguments: amd64 or arm64, and
# the GCC for that architecture.
use_sysroot() {
    install_sysroot "$1"
    local triple=$processor-unknown-linux-gnu compiler=$sysroot/gcc
    # Even with --sysroot, Debian's GCC prefers some of the machine's headers, start files and libraries.
    local command=(
        "$2" --sysroot="$sysroot" -B "$sysroot/usr/lib64" -L "$sysroot/usr/lib64" -L "$sysroot/lib64"
        -nostdinc -isystem "$("$2" -print-file-name=include)" -isystem "$sysroot/usr/include"
    )
    printf '#!/bin/bash\nexec %s "$@"\n' "${command[*]@Q}" >"$compiler"
    chmod +x "$compiler"
    triple=${triple//-/_}
    # liburing's configure script reads only CC.
    export "CARGO_TARGET_${triple^^}_LINKER=$compiler" "CC_$triple=$compiler" CC=$compiler HOST_CC=cc
}
