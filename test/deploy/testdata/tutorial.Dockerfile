# A Debian machine without Go, with the kvd package and wheel.
FROM localhost/base
RUN apt-get update && apt-get install -y --no-install-recommends curl python3-venv \
    && useradd --uid 1000 trainer
COPY *_amd64.deb *_x86_64.whl /opt/
RUN dpkg -i /opt/*.deb && python3 -m venv /opt/env && /opt/env/bin/pip install --no-index /opt/*.whl
