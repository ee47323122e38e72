# Three nodes, a Prometheus and a Grafana (http://127.0.0.1:3000) on this machine, to try a cluster:
#
#   docker compose -f deploy/compose/compose.yaml up --build --wait
#   flotte sub -p 1883 -t 'try/#' &  flotte pub -p 21883 -t try/it -m hello     (or mosquitto_sub, mosquitto_pub)
#   docker compose -f deploy/compose/compose.yaml exec node1 /flotte ctl status
#   docker compose -f deploy/compose/compose.yaml kill node2                    (the others keep serving)
#
# All ports are published on 127.0.0.1 only: anonymous clients are allowed, see flotte.toml.
# Three nodes on one machine survive the loss of a node, not that of the machine.
name: flotte

x-node: &node
  image: flotte:latest
  build:
    context: ../..
    dockerfile: deploy/image/Containerfile
  command: ["serve", "--config", "/etc/flotte/flotte.toml"]
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Longer than cluster.drain_timeout_s.
  stop_grace_period: 30s
  # The image has no shell. `ctl` queries the node through the socket in /data, so the check works with any users and listeners.
  # Unlike the image's own check, this one waits for a quorum.
  healthcheck:
    test: ["CMD", "/flotte", "ctl", "health", "--ready"]
    interval: 5s
    timeout: 3s
    retries: 3
    start_period: 20s

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      FLOTTE_NODE__NAME: node1
      FLOTTE_CLUSTER__ADVERTISE: 172.30.71.11:7883
    ports:
      - "127.0.0.1:1883:1883"
      - "127.0.0.1:8080:8080"
    volumes:
      - ./flotte.toml:/etc/flotte/flotte.toml:ro
      - node1:/data
    networks:
      cluster:
        ipv4_address: 172.30.71.11

  node2:
    <<: *node
    hostname: node2
    environment:
      FLOTTE_NODE__NAME: node2
      FLOTTE_CLUSTER__ADVERTISE: 172.30.71.12:7883
    ports:
      - "127.0.0.1:11883:1883"
      - "127.0.0.1:18080:8080"
    volumes:
      - ./flotte.toml:/etc/flotte/flotte.toml:ro
      - node2:/data
    networks:
      cluster:
        ipv4_address: 172.30.71.12

  node3:
    <<: *node
    hostname: node3
    environment:
      FLOTTE_NODE__NAME: node3
      FLOTTE_CLUSTER__ADVERTISE: 172.30.71.13:7883
    ports:
      - "127.0.0.1:21883:1883"
      - "127.0.0.1:28080:8080"
    volumes:
      - ./flotte.toml:/etc/flotte/flotte.toml:ro
      - node3:/data
    networks:
      cluster:
        ipv4_address: 172.30.71.13

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports:
      - "127.0.0.1:9090:9090"
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/flotte.rules.yaml:/etc/prometheus/flotte.rules.yaml:ro
      - prometheus:/prometheus
    networks:
      cluster:
        ipv4_address: 172.30.71.20

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      # Everybody may look, and nobody can log in.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/flotte.json
      # It needs nothing from the internet.
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    ports:
      - "127.0.0.1:3000:3000"
    volumes:
      - ./grafana.yaml:/etc/grafana/provisioning/datasources/prometheus.yaml:ro
      - ../grafana/flotte.json:/etc/grafana/dashboards/flotte.json:ro
    networks:
      cluster:
        ipv4_address: 172.30.71.21

networks:
  cluster:
    ipam:
      config:
        - subnet: 172.30.71.0/24

volumes:
  node1:
  node2:
  node3:
  prometheus:
