# A master, a memory owner and an engine on one host. docs/guides/containers.md#one-host-with-compose explains the variables.
# The store is on the project's own network. Only the engine's port is published.
name: kvledger

x-service: &service
  image: ${IMAGE:-kvledger-serve}
  pull_policy: never  # no registry has this image; build or pull it first
  init: true
  restart: unless-stopped

services:
  master:
    <<: *service
    command:
      - mooncake_master
      - --rpc_port=50051
      - --metrics_port=9003
      - --enable_metric_reporting=false
      - --eviction_high_watermark_ratio=0.865  # with Mooncake's default, the store refuses puts before it starts to evict
      - --eviction_ratio=0.03
      - --enable_offload=true  # owners may have a disk
      - --promotion_on_hit=true  # a hit from that disk returns to memory
      - --promotion_admission_threshold=1
      - --promotion_max_per_heartbeat=256
    environment:
      NVIDIA_VISIBLE_DEVICES: void  # where NVIDIA's runtime is the default, a CUDA image sees all GPUs
    healthcheck:
      test: [CMD, kvledger, probe, master, --port=50051]
      interval: 10s

  owner:
    <<: *service
    command: [kvledger, store, --status-file, /dev/shm/kvledger-owner]
    environment:
      - KVLEDGER_MASTER_SERVER_ADDRESS=master:50051
      - KVLEDGER_GLOBAL_SEGMENT_SIZE=${STORE_SIZE:-16GiB}
      - KVLEDGER_SSD_TIER_DIR${DISK_SIZE:+=/var/cache/kvledger}  # a name without "=" stays unset
      - KVLEDGER_DISK_SIZE${DISK_SIZE:+=}${DISK_SIZE:-}
      - KVLEDGER_MAX_AGE_S
      - KVLEDGER_EMBEDDED_DIR=/run/kvledger
      - NVIDIA_VISIBLE_DEVICES=void
    volumes: ["socket:/run/kvledger", "disk:/var/cache/kvledger"]
    depends_on:
      master: {condition: service_healthy}
    healthcheck:
      test: [CMD, kvledger, probe, owner, /dev/shm/kvledger-owner, --joined]
      interval: 10s
      start_period: 10m
    stop_grace_period: 90s

  secret:  # creates the secret that encrypts the store's memory, unless it exists, and ends
    <<: *service
    entrypoint: [sh, -c, 'test -e "$$0" || kvledger secret new "$$0"', /var/lib/kvledger/secret]
    environment:
      NVIDIA_VISIBLE_DEVICES: void
    volumes: ["secret:/var/lib/kvledger"]
    network_mode: none
    restart: "no"

  engine:
    <<: *service
    command: [kvledger, serve, "${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}", --port=8000, --shutdown-timeout=60]
    environment:
      - KVLEDGER_MASTER_SERVER_ADDRESS=master:50051
      - KVLEDGER_MODE=standalone-store
      - DEFAULT_KVLEDGER_START_WITHOUT_STORE=true  # the next line lets your shell override it
      - KVLEDGER_START_WITHOUT_STORE
      - KVLEDGER_MAX_AGE_S
      - KVLEDGER_RETENTION_FIELDS
      - KVLEDGER_EMBEDDED_DIR=/run/kvledger
      - DEFAULT_KVLEDGER_STORE_SECRET=/var/lib/kvledger/secret
      - KVLEDGER_SECRET_FILE${SECRET_FILE:+=/run/secrets/kvledger}  # a name without "=" stays unset; an empty path is refused
      - HF_TOKEN
    secrets: [kvledger]
    depends_on:
      secret: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, kvledger, probe, engine, --port=8000]
      start_period: 30m
    stop_grace_period: 90s
    ports: ["${LISTEN:-127.0.0.1:8000}:8000"]
    shm_size: 16g
    volumes: ["models:/root/.cache/huggingface", "socket:/run/kvledger", "secret:/var/lib/kvledger"]
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

secrets:
  kvledger:
    file: ${SECRET_FILE:-/dev/null}  # Compose has no optional secrets; without SECRET_FILE the engine does not read this file

volumes:
  models:
  disk:
  secret:  # outlasts `down` and upgrades; only `down --volumes` removes it
  socket:  # through it the engine maps the owner's memory
