# shellcheck shell=bash
# Prepares Debian's kernels for guests in qemu, without KVM. Source install.sh first.

# Most of these spare the emulator work.
export KERNEL_OPTIONS='quiet no_timer_check mitigations=off init_on_alloc=0 cryptomgr.notests panic=-1'

install_qemu() {
    [[ $(uname -m) == x86_64 ]] || cannot_run "this suite needs an x86-64 machine"
    install_programs cc:build-essential cpio:cpio mkfs.ext4:e2fsprogs qemu-system-x86_64:qemu-system-x86 xz:xz-utils
}

# Sets LINUX, a directory with the package linux-image-FLAVOUR and busybox: install_linux ARCHITECTURE FLAVOUR
install_linux() {
    LINUX=${tools:?}/linux-$2
    unpack_debian "linux-$2" 'linux-image-.*' "linux-image-$2:$1" "busybox-static:$1"
}

# Copies modules of $LINUX after their dependencies, but for those that are built in: add_modules DIRECTORY NAME...
add_modules() {
    local name file copy dependencies
    for name in "${@:2}"; do
        file=$(find "$LINUX" -name "$name.ko*") copy=$1/modules/$name.ko
        [[ -n $file && ! -e $copy ]] || continue
        xz --decompress --stdout --force "$file" >"$copy"
        IFS=, read -ra dependencies <<<"$(sed -zn 's/^depends=//p' "$copy" | tr -d '\0')"
        add_modules "$1" "${dependencies[@]}"
        echo "/modules/$name.ko" >>"$1/modules/order"
    done
}

# Adds busybox and the modules for an ext4 disk to a directory, and prints it as an initrd. Its /init must load the
# modules that /modules/order lists: pack_initrd DIRECTORY [MODULE...]
pack_initrd() {
    mkdir -p "$1"/{bin,dev,modules}
    cp "$LINUX/bin/busybox" "$1/bin"
    add_modules "$1" virtio_pci virtio_blk crc32c_generic ext4 "${@:2}"
    (cd "$1" && find . | cpio --create --quiet --format newc)
}
