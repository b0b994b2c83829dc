# An image with all programs, from the tarball that scripts/package.sh builds:
#
#   docker build -f deploy/Dockerfile -t dfs target/debian
#
# The C library of BASE must be at least as new as that of the machine that built the programs.
ARG BASE=debian:bookworm-slim

FROM $BASE AS unpacked
ADD dfs-*-linux-*.tar.gz /unpacked/
RUN mv /unpacked/dfs-* /dfs

FROM $BASE
# The Helm chart uses curl to store the join tokens in Kubernetes Secrets. Backups to S3 need the certificates.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
COPY --from=unpacked /dfs/bin/ /usr/bin/
COPY --from=unpacked /dfs/sbin/ /usr/sbin/
COPY --from=unpacked /dfs/share/doc/ /usr/share/doc/
RUN useradd --uid 4000 --user-group --home-dir /var/lib/dfs --shell /usr/sbin/nologin dfs \
    && install -d -o dfs -g dfs -m 750 /etc/dfs /var/lib/dfs
USER 4000:4000
VOLUME ["/etc/dfs", "/var/lib/dfs"]
EXPOSE 4000 4001 4090
CMD ["dfsctl", "--help"]
