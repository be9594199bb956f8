# Three images: `hetertrain` has all parts but the noise sampler, `key-holder` has only the key holder,
# and `broker` is Debian's Mosquitto. All run as user 10001, who owns /data; nothing else of their file
# systems needs to be written. Our code is the last layer, so a change of source rebuilds in seconds.
ARG BASE=debian:bookworm-slim
ARG PYTHON_BASE=python:3.14-slim-bookworm

FROM ${PYTHON_BASE} AS python
RUN groupadd --gid 10001 hetertrain \
 && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /data hetertrain \
 && for folder in /data /broker /handover /witness; do \
      install -d -o 10001 -g 10001 -m 0750 "$folder"; \
    done
ENV PATH=/opt/hetertrain/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ENTRYPOINT ["hetertrain"]

FROM python AS tools
RUN python3 -m venv /opt/hetertrain
WORKDIR /source
# Wheels in this folder come first, for networks without these indices.
COPY wheel[s]/ /wheels/
RUN mkdir -p /wheels
ENV PIP_NO_CACHE_DIR=1 PIP_FIND_LINKS=/wheels

# What each image installs, as files. The stages that copy one stay cached until its content changes.
FROM tools AS requirements
COPY pyproject.toml constraints.txt ./
RUN list() { python3 -c 'import sys, tomllib; \
project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
extras = [line for extra in sys.argv[1:] for line in project["optional-dependencies"][extra]]; \
print(*(line for line in project["dependencies"] + extras if not line.startswith("hetertrain")), sep="\n")' "$@"; } \
 && list cloud edge vehicle lab logs tables can camera lightning s3 sso > hetertrain.txt \
 && list key-holder > key-holder.txt \
 && grep '^torch==' constraints.txt > torch.txt

FROM tools AS libraries
# The index of torch's builds for machines without a graphics card: the usual one's are gigabytes.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
COPY --from=requirements /source/torch.txt ./
RUN pip install ${TORCH_INDEX:+--extra-index-url ${TORCH_INDEX}} -r torch.txt
# zstd has no wheel for ARM. The compiler stays in this stage.
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
COPY --from=requirements /source/hetertrain.txt /source/constraints.txt ./
RUN pip install -c constraints.txt -r hetertrain.txt

FROM tools AS key-holder-libraries
COPY --from=requirements /source/key-holder.txt /source/constraints.txt ./
RUN pip install -c constraints.txt -r key-holder.txt

FROM tools AS code
RUN pip install hatchling
COPY pyproject.toml README.md LICENSE ./
COPY shared shared
COPY cloud/hetertrain_cloud cloud/hetertrain_cloud
COPY edge edge
COPY vehicle vehicle
COPY lab lab
RUN pip install --no-deps --no-build-isolation --root /code .

FROM ${BASE} AS broker
RUN apt-get update \
 && apt-get install -y --no-install-recommends mosquitto \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o 10001 -g 10001 -m 0750 /etc/mosquitto/hetertrain
COPY --chmod=755 broker_cfg/mosquitto-reloading /usr/local/bin/
COPY --chmod=644 broker_cfg/mosquitto.conf /etc/mosquitto/hetertrain.conf
USER 10001:10001
ENTRYPOINT ["/usr/local/bin/mosquitto-reloading", "/etc/mosquitto/hetertrain/broker.crt"]
CMD ["-c", "/etc/mosquitto/hetertrain.conf"]

FROM python AS key-holder
COPY --from=key-holder-libraries /opt/hetertrain /opt/hetertrain
COPY --from=code /code/opt/hetertrain /opt/hetertrain
ENV PYTHONDONTWRITEBYTECODE=1 HOME=/data
USER 10001:10001
WORKDIR /data
CMD ["key-holder"]

FROM python AS hetertrain
# `hetertrain shard` runs a Mosquitto of its own.
RUN apt-get update \
 && apt-get install -y --no-install-recommends mosquitto \
 && rm -rf /var/lib/apt/lists/*
COPY --from=libraries /opt/hetertrain /opt/hetertrain
COPY --chmod=755 cloud/compose/first-steps cloud/compose/node /usr/local/bin/
COPY --from=code /code/opt/hetertrain /opt/hetertrain
ENV PYTHONDONTWRITEBYTECODE=1 HOME=/data
USER 10001:10001
WORKDIR /data
