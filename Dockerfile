# Builds the images, with the same files as `make images` and `make images-routing`:
#
#   docker buildx build --platform linux/amd64 --target allocator --tag REGISTRY/allocator:VERSION .
#   docker buildx build --platform linux/amd64 --target lbnodeagent --tag REGISTRY/lbnodeagent:VERSION .
#   docker buildx build --platform linux/amd64 --target bird --tag REGISTRY/bird:VERSION .    # for BGP; or frr
#
# The platform is that of the nodes: linux/amd64, linux/arm64 or both. The compiler runs on the processor of the build machine and
# cross-compiles, so no emulation is needed. VERSION is the chart's appVersion.
# --build-arg OPTIMISE=0 compiles much faster, but its programs are only fit for trying Bellwether.
# To cross-compile, Buildah 1.28 (Debian 12) also needs the machine's platform, such as --build-arg BUILDPLATFORM=linux/amd64.

FROM --platform=$BUILDPLATFORM docker.io/library/rust:1.95-slim-bookworm AS build
ARG TARGETARCH
RUN case "$TARGETARCH" in \
    amd64) compiler=gcc-x86-64-linux-gnu ;; \
    arm64) compiler=gcc-aarch64-linux-gnu ;; \
    *) echo "the platform must be linux/amd64 or linux/arm64, not linux/$TARGETARCH" >&2 && exit 2 ;; \
    esac && \
    cross="$compiler libc6-dev-$TARGETARCH-cross" && \
    if [ "$TARGETARCH" = "$(dpkg --print-architecture)" ]; then cross=; fi && \
    apt-get update && apt-get install --yes --no-install-recommends jq $cross
# Debian's native compiler has one of these names, too.
ENV CC_x86_64_unknown_linux_musl=x86_64-linux-gnu-gcc CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_LINKER=x86_64-linux-gnu-gcc \
    CC_aarch64_unknown_linux_musl=aarch64-linux-gnu-gcc CARGO_TARGET_AARCH64_UNKNOWN_LINUX_MUSL_LINKER=aarch64-linux-gnu-gcc
WORKDIR /src
COPY . .
ARG OPTIMISE=1
# Each platform has its own cache, so that both can be built at the same time.
RUN --mount=type=cache,id=bellwether-$TARGETARCH,target=/cache,sharing=locked \
    TARGET=$(echo "$TARGETARCH" | sed 's/amd64/x86_64/; s/arm64/aarch64/')-unknown-linux-musl \
    CARGO_HOME=/cache/cargo CARGO_TARGET_DIR=/cache/target images/build --files /out

FROM --platform=$BUILDPLATFORM docker.io/library/debian:bookworm-slim AS routing
ARG TARGETARCH
# QEMU checks that the programs for another processor have their libraries. It needs no support by the kernel.
RUN emulator=qemu-user-static && \
    if [ "$TARGETARCH" = "$(dpkg --print-architecture)" ]; then emulator=; fi && \
    apt-get update && apt-get install --yes --no-install-recommends debian-archive-keyring jq $emulator
WORKDIR /src
COPY Cargo.toml ./
COPY .ci/tools.sh .ci/
COPY images images
RUN PROCESSOR=$TARGETARCH images/routing --files /out

FROM scratch AS bird
LABEL org.opencontainers.image.title=bird
COPY --from=routing /out/bird/ /
USER 0:0
ENTRYPOINT ["/usr/sbin/bird"]

FROM scratch AS frr
LABEL org.opencontainers.image.title=frr
COPY --from=routing /out/frr/ /
USER 0:0
ENTRYPOINT ["/usr/lib/frr/bgpd"]

FROM scratch AS allocator
LABEL org.opencontainers.image.title=allocator org.opencontainers.image.licenses=Apache-2.0
COPY --from=build /out/allocator/ /
USER 65534:65534
ENTRYPOINT ["/allocator"]

FROM scratch AS lbnodeagent
LABEL org.opencontainers.image.title=lbnodeagent org.opencontainers.image.licenses=Apache-2.0
COPY --from=build /out/lbnodeagent/ /
# The chart drops all but two of root's capabilities.
USER 0:0
ENTRYPOINT ["/lbnodeagent"]
