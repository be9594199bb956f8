# A fleet on one machine, as in production: TLS with an authority of our own, access rights at the
# broker, PostgreSQL, a key holder, and a gateway and two vehicles that enrol themselves.
#   cloud/compose/secrets && docker compose up --build
# The API is at https://localhost:8443, Prometheus at http://localhost:9090.

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  user: "10001:10001"
  cap_drop: [ALL]
  security_opt: [no-new-privileges=true]
  tmpfs: ["/tmp"]
  pids_limit: 256
  logging: {options: {max-size: 10m, max-file: "3"}}

# Docker passes its client's proxy to every container, and that proxy cannot reach these services.
x-no-proxy: &no-proxy
  NO_PROXY: &exempt "cloud,broker,key-holder,edge,${no_proxy:-${NO_PROXY:-}}"
  no_proxy: *exempt

x-part: &part
  <<: *hardened
  image: hetertrain:local
  environment: *no-proxy
  build: {context: ., target: hetertrain, args: &args {TORCH_INDEX: "${TORCH_INDEX-https://download.pytorch.org/whl/cpu}"}}

x-cloud-settings: &cloud-settings
  <<: *no-proxy
  HETERTRAIN_CLOUD_STATE_DIRECTORY: /data
  HETERTRAIN_CLOUD_AUTHORITY_PASSPHRASE_FILE: /run/secrets/authority-passphrase

x-node: &node
  <<: *part
  entrypoint: [node]
  environment: {<<: *no-proxy, JOB: &job driving}
  mem_limit: 1g
  depends_on:
    first-steps: {condition: service_completed_successfully}

services:
  files:
    <<: *part
    restart: "no"
    command: [broker, files, --to, /broker, --broker-hosts, "broker,localhost", --shares-api-host]
    environment: *cloud-settings
    volumes: ["cloud:/data", "broker:/broker"]
    secrets: [authority-passphrase]
    mem_limit: 256m

  broker:
    <<: *hardened
    image: hetertrain-broker:local
    build: {context: ., target: broker}
    volumes:
      - broker:/etc/mosquitto/hetertrain
      - ./broker_cfg/mosquitto.conf:/etc/mosquitto/hetertrain.conf:ro
    ports: ["8883:8883"]
    healthcheck:
      # 22B3 is port 8883: it listens.
      test: ["CMD", "grep", "-q", ":22B3 ", "/proc/net/tcp", "/proc/net/tcp6"]
      interval: 2s
      retries: 30
    ulimits: {nofile: 16384}
    mem_limit: 1g
    depends_on:
      files: {condition: service_completed_successfully}

  renewal:
    <<: *part
    # The broker's container sees new certificates and access rights, and reloads.
    command: [broker, renew, --url, "https://cloud:8443", --directory, /broker, --every-seconds, "300", --no-reload]
    volumes: ["broker:/broker"]
    mem_limit: 256m
    depends_on:
      cloud: {condition: service_started}

  database:
    image: postgres:15
    restart: unless-stopped
    read_only: true
    user: "999:999"
    cap_drop: [ALL]
    security_opt: [no-new-privileges=true]
    tmpfs: ["/tmp", "/var/run/postgresql:mode=1777"]
    environment:
      POSTGRES_USER: hetertrain
      POSTGRES_DB: hetertrain
      POSTGRES_PASSWORD_FILE: /run/secrets/database-password
    volumes: ["database:/var/lib/postgresql/data"]
    secrets: [database-password]
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "hetertrain"]
      interval: 2s
      retries: 30
    mem_limit: 512m

  key-holder:
    <<: *hardened
    image: hetertrain-key-holder:local
    build: {context: ., target: key-holder}
    environment:
      HETERTRAIN_KEY_HOLDER_STATE_DIRECTORY: /data
      HETERTRAIN_KEY_HOLDER_LISTEN_HOST: 0.0.0.0
      HETERTRAIN_KEY_HOLDER_CLOUD_TOKEN_FILE: /run/secrets/key-holder-token
      HETERTRAIN_KEY_HOLDER_WITNESS_FILE: /witness/key-holder.witness
    # Never restore these from a backup: reports could then be opened twice.
    volumes: ["key-holder:/data", "witness:/witness"]
    secrets: [key-holder-token]
    healthcheck:
      # 20FC is port 8444: it listens.
      test: ["CMD", "grep", "-q", ":20FC ", "/proc/net/tcp"]
      interval: 2s
      retries: 30
    mem_limit: 512m

  cloud:
    <<: *part
    command: [cloud, --log-json]
    environment:
      <<: *cloud-settings
      HETERTRAIN_CLOUD_LISTEN_HOST: 0.0.0.0
      HETERTRAIN_CLOUD_HOSTS: "cloud,localhost,127.0.0.1"
      HETERTRAIN_CLOUD_BROKER: mosquitto-acl
      HETERTRAIN_CLOUD_BROKER_HOST: broker
      HETERTRAIN_CLOUD_BROKER_PORT: "8883"
      HETERTRAIN_CLOUD_DATABASE_URL: postgresql+psycopg://hetertrain@database/hetertrain
      HETERTRAIN_CLOUD_DATABASE_PASSWORD_FILE: /run/secrets/database-password
      HETERTRAIN_CLOUD_KEY_HOLDERS_FILE: /etc/hetertrain/key-holders.toml
    volumes:
      - cloud:/data
      - ./cloud/compose/key-holders.toml:/etc/hetertrain/key-holders.toml:ro
    ports: ["8443:8443"]
    secrets: [authority-passphrase, database-password, key-holder-token]
    healthcheck:
      test: [CMD, hetertrain, health, --url, "https://localhost:8443", --authority-file, /data/control/authority/authority.crt]
      interval: 5s
      timeout: 10s
      retries: 30
    mem_limit: 2g
    depends_on:
      broker: {condition: service_healthy}
      database: {condition: service_healthy}
      key-holder: {condition: service_healthy}

  first-steps:
    <<: *part
    restart: "no"
    entrypoint: [first-steps]
    environment: {<<: *no-proxy, JOB: *job}
    volumes:
      - operator:/data
      - handover:/handover
      - cloud:/cloud:ro
      - ./cloud/compose/job.toml:/etc/hetertrain/job.toml:ro
    secrets: [admin-password]
    mem_limit: 256m
    depends_on:
      cloud: {condition: service_healthy}

  edge:
    <<: *node
    command: [edge, edge-1]
    volumes: ["edge:/data", "handover:/handover:ro"]

  vehicle-1:
    <<: *node
    command: [vehicle, car-1, --cell, edge-1, --labels, index=0, --labels, of=2]
    volumes: ["vehicle-1:/data", "handover:/handover:ro"]

  vehicle-2:
    <<: *node
    command: [vehicle, car-2, --cell, edge-1, --labels, index=1, --labels, of=2]
    volumes: ["vehicle-2:/data", "handover:/handover:ro"]

  prometheus:
    <<: *hardened
    image: prom/prometheus:latest
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/tmp/prometheus]
    volumes:
      - ./cloud/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./cloud/chart/monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - handover:/handover:ro
    ports: ["127.0.0.1:9090:9090"]
    mem_limit: 512m
    depends_on:
      first-steps: {condition: service_completed_successfully}

volumes: {cloud: , broker: , database: , key-holder: , witness: , operator: , handover: , edge: , vehicle-1: , vehicle-2: }

secrets:
  admin-password: {file: ./secrets/admin-password}
  database-password: {file: ./secrets/database-password}
  authority-passphrase: {file: ./secrets/authority-passphrase}
  key-holder-token: {file: ./secrets/key-holder-token}
