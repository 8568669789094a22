# RaftKV's image with the wheels of this folder:
#
#     docker build --build-arg BASE=raftkv:VERSION -t IMAGE .
ARG BASE
FROM ${BASE}
USER 0
COPY *.whl /tmp/plugins/
RUN pip list --format freeze >/tmp/plugins/pins \
    && pip install --no-cache-dir --constraint /tmp/plugins/pins /tmp/plugins/*.whl && rm -r /tmp/plugins
USER 10001
