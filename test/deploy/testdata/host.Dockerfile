# A Debian machine with systemd and the kvd package.
FROM localhost/base
RUN apt-get update && apt-get install -y --no-install-recommends systemd \
    && useradd --uid 1000 trainer
COPY *_amd64.deb /opt/kvd.deb
RUN dpkg -i /opt/kvd.deb
