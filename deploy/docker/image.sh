# shellcheck shell=bash
# Prepares what the Dockerfiles need, for `build` and packaging/publish. Runs in the root of the repository.

# Adds the files that only Dockerfile.etcd has: stage_etcd TOOLS_DIR ARCH DIRECTORY
stage_etcd() {
    local tools=$1 arch=$2 tool program
    # shellcheck source=tests/tools/install.sh
    source tests/tools/install.sh
    for tool in etcdctl etcdutl; do
        program=$tools/$tool-$ETCD_VERSION/$arch/$tool
        [[ -x $program ]] || CGO_ENABLED=0 GOARCH=$arch GOFLAGS='-trimpath -ldflags=-s' build_etcd_tool "$tool" "$program"
        install -m 755 "$program" "$3"
    done
    install -d -m 755 "$3/links"
    ln -sfn mokv "$3/links/etcd"
}

# Prints a builder's flags for the labels, one a line: label_flags VERSION EPOCH
label_flags() {
    local revision
    revision=$(git rev-parse HEAD)
    [[ -z $(git status --porcelain) ]] || revision+=-dirty
    printf -- '--label=org.opencontainers.image.%s\n' \
        title=mökv \
        description="A replicated in-memory key-value store" \
        licenses=MIT \
        version="$1" \
        revision="$revision" \
        created="$(date -u -d "@$2" +%Y-%m-%dT%H:%M:%SZ)" \
        ${IMAGE_SOURCE:+source="$IMAGE_SOURCE"}
}
