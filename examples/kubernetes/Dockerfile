# Adds unbroken to the image that your job already uses. Build in the repository's root:
#
#     docker build -f examples/kubernetes/Dockerfile --build-arg IMAGE=my-training:v1 -t my-training:v1-unbroken .
ARG IMAGE
FROM ${IMAGE}

USER root
COPY pyproject.toml README.md LICENSE /opt/unbroken/
COPY unbroken /opt/unbroken/unbroken
# `python` must be the job's own. Its torch and its trainer stay as they are.
RUN python -m pip install --no-cache-dir /opt/unbroken
USER 1000
