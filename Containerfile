# The image of every role: one static binary and the certificate authorities it trusts.
#
#   podman build --ulimit nofile=20000:20000 --tag darner:0.7.0 .        (docker build --file Containerfile …)
#
# `./package image` makes the same image for several architectures and without a container engine. It reads the last stage
# of this file, and adds the licence notices that an image needs if you give it to others.
FROM docker.io/library/rust:1.100-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates python3-venv
WORKDIR /source
COPY . .
# The commit for `darner --version`: --build-arg DARNER_BUILD_REVISION=$(git rev-parse --short=8 HEAD)
ARG DARNER_BUILD_REVISION
# Builds for several platforms run at the same time, and the tools in `target` work on only one.
ARG TARGETARCH
RUN --mount=type=cache,id=darner-crates-$TARGETARCH,target=/usr/local/cargo/registry \
    --mount=type=cache,id=darner-target-$TARGETARCH,target=/source/target \
    ./package "$(dpkg --print-architecture)" program \
    && mkdir -p /image/etc/ssl/certs /image/var/lib/darner \
    && cp "target/$(uname -m)-unknown-linux-musl/dist/darner" /image/darner \
    && cp /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/

FROM scratch
COPY --from=build --chown=0:0 /image/darner /darner
COPY --from=build --chown=0:0 /image/etc /etc
COPY --from=build --chown=65532:65532 /image/var/lib/darner /var/lib/darner
USER 65532:65532
# registry, pieces, scheduler, manager, its API; health and metrics: mirror, scheduler, manager
EXPOSE 7420 7421 7422 7423 7424 7430 7431 7432
ENTRYPOINT ["/darner"]
