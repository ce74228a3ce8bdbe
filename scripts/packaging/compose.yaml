# A three-node cluster for Docker Compose. Build the image from Containerfile, and then run:
#     export TIDEMARK_SECRET=$(openssl rand -hex 32) INFLUX_PASSWORD=change-me
#     docker compose --file scripts/packaging/compose.yaml up --wait
# docs/containers.md has the next steps.
name: tidemark

x-node: &node
  image: tidemark
  pull_policy: never
  command: ["tidemarkd", "run", "-config", "/etc/tidemark/tidemark.conf"]
  environment:
    TIDEMARK_JOIN: "db1:8088,db2:8088,db3:8088"
    TIDEMARK_BIND_ADDRESS: ":8088"
    TIDEMARK_NODES_SHARED_SECRET: "${TIDEMARK_SECRET:?}"
    TIDEMARK_HTTP_BIND_ADDRESS: ":8086"
    TIDEMARK_HTTP_AUTH_ENABLED: "true"
    INFLUXDB_ADMIN_USER: admin
    INFLUXDB_ADMIN_PASSWORD: "${INFLUX_PASSWORD:?}"
    # The login of tools that `docker compose exec` runs.
    INFLUX_USERNAME: admin
    INFLUX_PASSWORD: "${INFLUX_PASSWORD:?}"
    # The nodes share one machine.
    TIDEMARK_ENGINE_CORES: "1"
    TIDEMARK_ENGINE_MEMORY: "1g"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # Shutdown takes at most 30 seconds.
  stop_grace_period: 45s

services:
  db1:
    <<: *node
    hostname: db1
    ports: ["127.0.0.1:8086:8086"]
    volumes: ["db1:/var/lib/tidemark"]
  db2:
    <<: *node
    hostname: db2
    ports: ["127.0.0.1:8186:8086"]
    volumes: ["db2:/var/lib/tidemark"]
  db3:
    <<: *node
    hostname: db3
    ports: ["127.0.0.1:8286:8086"]
    volumes: ["db3:/var/lib/tidemark"]

volumes:
  db1:
  db2:
  db3:
