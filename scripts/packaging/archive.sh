# shellcheck shell=bash
# Builds the portable archive for scripts/package. Source it after scripts/lib.

# Fails if a program needs more than an old system provides. Arguments: the newest allowed glibc, the program.
check_portable() {
    local dynamic versions name problems=()
    dynamic=$(LC_ALL=C readelf --dynamic --wide "$2") || return
    versions=$(LC_ALL=C readelf --version-info "$2") || return
    while read -r name; do
        case $name in
            # Every system has glibc and GCC's unwinder.
            libc.so.6 | libm.so.6 | libdl.so.2 | libpthread.so.0 | librt.so.1 | libutil.so.1) ;;
            ld-linux-x86-64.so.2 | ld-linux-aarch64.so.1 | libgcc_s.so.1) ;;
            *) problems+=("$name") ;;
        esac
    done < <(sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' <<<"$dynamic")
    while read -r name; do
        case $name in
            GLIBC_[0-9]*) printf '%s\n' "${name#*_}" "$1" | sort --version-sort --check=quiet ;;
            # RHEL 8 has the unwinder of GCC 8, whose newest symbols are those of GCC 7.
            GCC_[0-7].*) ;;
            *) false ;;
        esac || problems+=("$name")
    done < <(sed -n 's/.* Name: \([^ ]*\) *Flags:.*/\1/p' <<<"$versions" | sort --version-sort --unique)
    [ ${#problems[@]} -eq 0 ] || {
        echo "$2 needs ${problems[*]}, which a system with glibc $1 may lack" >&2
        return 1
    }
}

# Writes FILE.sha256 for `sha256sum --check`. Argument: FILE.
write_checksum() { (cd "$(dirname "$1")" && sha256sum "${1##*/}") >"$1.sha256"; }

# Creates an archive with one directory, whose bin, lib and share belong in /usr/local. Arguments: the files
# of the Debian package, an empty directory to work in, the archive's path.
build_archive() {
    local from=$1 name dir file
    name=$(basename "$3" .tar.gz)
    dir=$2/$name
    mkdir --parents "$dir"/share/zsh
    cp --archive "$from"/{etc,lib,usr/bin} "$dir"
    cp --archive "$from"/usr/share/{bash-completion,man,tidemark} "$dir/share"
    cp --archive "$from/usr/share/zsh/vendor-completions" "$dir/share/zsh/site-functions"
    sed --in-place 's|=/usr/bin/tidemarkd |=/usr/local/bin/tidemarkd |' "$dir"/lib/systemd/system/*.service
    gzip --decompress <"$from/usr/share/doc/tidemark/licences.gz" >"$dir/LICENSE-DEPENDENCIES"
    # The manual and the pages that it links to keep their relative paths.
    while IFS= read -r file; do
        install -D --mode=644 "$file" "$dir/$file"
    done < <(find LICENSE-* ./*.md docs bench/README.md bench/results -type f ! -name CONTRIBUTING.md)
    tar --create --gzip --file "$3" --directory "$2" --sort=name --owner=0 --group=0 --numeric-owner "$name"
    write_checksum "$3"
}
