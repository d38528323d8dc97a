# A job's image: Python with the kvd package.
FROM localhost/base
RUN apt-get update && apt-get install -y --no-install-recommends python3 python-is-python3
COPY kvd /usr/lib/python3/dist-packages/kvd
