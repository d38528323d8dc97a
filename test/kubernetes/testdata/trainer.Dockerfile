# A job's image: Python with boto3, the kvd package and a training script.
FROM localhost/base
RUN apt-get update && apt-get install -y --no-install-recommends python3-boto3 python-is-python3
COPY --from=localhost/package /usr/lib/python3/dist-packages/kvd /usr/lib/python3/dist-packages/kvd
COPY train.py /
