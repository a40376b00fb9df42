# Build in the repository's root:
#
#     docker build -f examples/kubernetes/Dockerfile -t unbroken-train:v1 .
#
# PyPI's torch for Linux includes the CUDA libraries. The node provides the driver.
FROM python:3.11-slim-bookworm

COPY pyproject.toml constraints.txt README.md LICENSE /src/
COPY unbroken /src/unbroken
RUN pip install --no-cache-dir -c /src/constraints.txt "/src[torch,object]" && useradd --uid 1000 --create-home trainer

ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64
USER 1000
WORKDIR /home/trainer

# Replace this with your own script.
COPY examples/train_minimal.py train.py

# No shell in between: the launcher must receive SIGTERM.
ENTRYPOINT ["unbroken", "run"]
