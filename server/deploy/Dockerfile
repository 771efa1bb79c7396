# Build from the root of the repository:
#   docker build -f server/deploy/Dockerfile -t strandline .
# To use an existing program, add `--build-context build=DIR`, where DIR contains `strandline`.
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --profile dist --locked -p strandline-cli && cp target/dist/strandline /

FROM docker.io/library/debian:bookworm-slim
# Webhooks and object stores need the root certificates. The health check in compose.yaml needs curl.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
COPY --from=build /strandline /usr/local/bin/strandline
RUN install -d -o 10001 -g 10001 -m 700 /data
USER 10001:10001
VOLUME /data
ENV STRANDLINE_DIR=/data
# The server refuses this address without a password, so set STRANDLINE_REQUIREPASS.
ENV STRANDLINE_BIND=0.0.0.0
EXPOSE 6379 16379 9121
ENTRYPOINT ["strandline"]
CMD ["serve"]
