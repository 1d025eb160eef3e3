# Three members on one machine, with Prometheus and Grafana beside them, to try mökv out. All three
# fail together: for more than trying, run them on three machines.
#
#   make image
#   cd deploy/docker
#   docker compose up -d
#
# Clients: localhost:8400, 8410 and 8420. Prometheus: http://localhost:9090. Grafana: http://localhost:3000.
# The members alone, when the images of the other two cannot be pulled: `up -d mokv-0 mokv-1 mokv-2`.
# What ${...} stands for is in .env.

x-member: &member
  image: ${MOKV_IMAGE}
  restart: unless-stopped
  # One name for all of them, as that of a headless service.
  networks: {default: {aliases: [mokv]}}
  # Longer than the server drains, so that it can hand its leadership over.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges:true
    # Docker 25 and later deny io_uring, so the members use epoll. To allow it:
    # - seccomp=seccomp.json

x-environment: &environment
  MOKV_START_JOIN_ADDRS: mokv:8401
  MOKV_BOOTSTRAP_EXPECT: "3"
  MOKV_SHARDS: "1"

services:
  mokv-0:
    <<: *member
    hostname: mokv-0
    environment: {<<: *environment, MOKV_BIND_ADDR: "mokv-0:8401"}
    volumes: [mokv-0:/var/lib/mokv]
    ports: ["127.0.0.1:${CLIENT_PORT_0}:8400"]
  mokv-1:
    <<: *member
    hostname: mokv-1
    environment: {<<: *environment, MOKV_BIND_ADDR: "mokv-1:8401"}
    volumes: [mokv-1:/var/lib/mokv]
    ports: ["127.0.0.1:${CLIENT_PORT_1}:8400"]
  mokv-2:
    <<: *member
    hostname: mokv-2
    environment: {<<: *environment, MOKV_BIND_ADDR: "mokv-2:8401"}
    volumes: [mokv-2:/var/lib/mokv]
    ports: ["127.0.0.1:${CLIENT_PORT_2}:8400"]

  prometheus:
    image: prom/prometheus:${PROMETHEUS_VERSION}
    restart: unless-stopped
    volumes:
      - ./prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../mokv/files/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT}:9090"]

  grafana:
    image: grafana/grafana:${GRAFANA_VERSION}
    restart: unless-stopped
    # Whoever reaches the port on this machine may look; changing things asks for the admin's password.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/mokv.json
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ../mokv/files/dashboard.json:/var/lib/grafana/dashboards/mokv.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${GRAFANA_PORT}:3000"]

volumes:
  mokv-0:
  mokv-1:
  mokv-2:
  prometheus:
  grafana:
