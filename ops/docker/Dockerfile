# An image with Mesarch. The context is the folder that `cargo xtask dist` writes:
#   docker build --tag mesarch --file ops/docker/Dockerfile target/dist
# The C library of the base image must be as new as that of the machine that has built the package.
ARG BASE=debian:trixie-slim
FROM $BASE

COPY mesarch_*.deb /tmp/
RUN apt-get update \
 && apt-get install --yes --no-install-recommends /tmp/mesarch_*.deb bzip2 unzip xz-utils \
 && rm -rf /tmp/mesarch_*.deb /var/lib/apt/lists/* \
 && install -d -o mesarch -g mesarch -m 700 /var/lib/mesarch/master

# An agent needs root to run tasks as their users.
USER mesarch
EXPOSE 5050 5051 5052 5053
ENTRYPOINT ["mesarch"]
CMD ["--help"]
