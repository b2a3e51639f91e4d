# docker build -t polyfs .
# rootfs.sh also takes ssh and the CA certificates from this image.
FROM rust:1.100-bookworm AS build
# `release` builds several times faster, and runs up to a quarter slower.
ARG PROFILE=dist
WORKDIR /src
COPY . .
RUN cargo build --locked --profile "$PROFILE" --package polyfs-cli \
    && sh docker/rootfs.sh "target/$PROFILE/polyfs" /rootfs

FROM scratch
COPY --from=build /rootfs /
ENV PATH=/bin
ENTRYPOINT ["/bin/polyfs"]
CMD ["--help"]
