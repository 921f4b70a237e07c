# Stand-ins for the two base images of the Dockerfile, so that `./dev images` pulls no image.

ARG PYTHON_IMAGE=localhost/python:stand-in

# The context is a folder that debootstrap has filled. Like Python's slim image, this image has no git and no compiler.
FROM scratch AS python
COPY . /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends netbase python3-pip python3-venv python-is-python3 \
    && apt-get clean && rm -rf /var/lib/apt/lists/* /usr/lib/python3*/EXTERNALLY-MANAGED

# The context is the checkout. This image has vLLM for CPU and CUDA's runtime, but nothing that the target `serve` must add.
FROM ${PYTHON_IMAGE} AS vllm
COPY . /checkout
RUN KVLEDGER_DEV_VENV=/opt/venv PIP_NO_CACHE_DIR=1 UV_NO_CACHE=1 /checkout/dev setup \
    && /opt/venv/bin/pip uninstall -y kvledger mooncake-transfer-engine-non-cuda xxhash \
    && /opt/venv/bin/pip install --no-cache-dir 'nvidia-cuda-runtime==13.*' \
    && apt-get purge -y ibverbs-providers libibverbs1 libnuma1 libcurl4t64 && rm -rf /checkout /var/lib/apt/lists/*
ENV PATH=/opt/venv/bin:$PATH
ENTRYPOINT ["vllm", "serve"]
