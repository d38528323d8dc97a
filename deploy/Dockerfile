# Build from the repository root: docker build -f deploy/Dockerfile -t kvd .
ARG BASE=docker.io/library/debian:bookworm-slim
# BINARIES names the build stage or image that provides the programs and their NOTICES in /src/bin.
ARG BINARIES=build

FROM docker.io/library/golang:1.26-bookworm AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG COMMIT
RUN make build bin/NOTICES

FROM ${BINARIES} AS binaries

FROM ${BASE}
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates ibverbs-providers libibverbs1 librdmacm1 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 7400 --user-group --home-dir /var/lib/kvd kvd \
    && install -d -o kvd -g kvd /var/lib/kvd /run/kvd
COPY --from=binaries /src/bin/kvd /src/bin/kvctl /src/bin/kvd-s3 /src/bin/kvd-csi /usr/bin/
COPY --from=binaries /src/bin/NOTICES /usr/share/doc/kvd/
LABEL org.opencontainers.image.source=https://github.com/kvd-io/kvd org.opencontainers.image.licenses=Apache-2.0
# Kubernetes can enforce runAsNonRoot only for a numeric user.
USER 7400:7400
ENV KVD_DATA_DIR=/var/lib/kvd/data KVD_SHM_DIR=/run/kvd KVD_LISTEN=:7400
# The ports for gRPC, TCP reads, gossip and HTTP.
EXPOSE 7400 7401 7402 7402/udp 7403
ENTRYPOINT ["kvd"]
CMD ["start"]
