# An image with NoKV for nodes, clients and campaigns. The build context holds the wheel of NoKV:
#
#   pip wheel --no-deps --wheel-dir deploy .
#   docker build --tag nokv deploy
#
# Wheels of dependencies beside it are used too. With --build-arg PIP_NO_INDEX=1, pip asks no index.
# For `nokv cache serve`, add --build-arg NGINX=1.

FROM python:3.15-slim AS build
ARG PIP_NO_INDEX
COPY *.whl /wheels/
RUN python3 -m venv /opt/nokv && /opt/nokv/bin/pip install --no-cache-dir --find-links /wheels \
    "$(ls /wheels/nokv-*.whl)[server,mount,campaign,console,csi]"

FROM python:3.15-slim
ARG NGINX
RUN [ -z "$NGINX" ] || { apt-get update && \
    apt-get install -y --no-install-recommends nginx libnginx-mod-http-js && rm -r /var/lib/apt/lists; }
COPY --from=build /opt/nokv /opt/nokv
ENV PATH=/opt/nokv/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# Volumes are mounted here. A new one takes over the owner.
RUN useradd --system --create-home --home-dir /var/lib/nokv nokv
USER nokv
WORKDIR /var/lib/nokv
CMD ["nokv", "--help"]
