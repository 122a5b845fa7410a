# Three brokers, a gateway, Prometheus and Grafana on one machine, to try things out:
#
#   deploy/static-binary.sh && deploy/image/build.sh && docker compose -f deploy/compose/compose.yml up -d
#
# The gateway is at 127.0.0.1:26500 (gRPC) and 127.0.0.1:8080 (HTTP), Grafana at http://127.0.0.1:3000.
# Traffic within the containers' network is not encrypted, and callers are not authenticated. To use several
# machines, see ../README.md. Before Docker 28, other machines of the local network can reach these ports too.

# Without a name, Compose uses the folder's, and shares volumes with any other project in a folder called compose.
name: evenkeel

x-process: &process
  image: ${EVENKEEL_IMAGE:-evenkeel:0.9.0}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [cluster]
  # Transferring leaders takes at most 10 s, and closing the WAL 5 s.
  stop_grace_period: 30s
  healthcheck:
    # Readiness: it can serve or forward. Compose does not kill unhealthy containers; with anything that does,
    # keep the image's own check.
    test: ["CMD", "/evenkeel", "probe", "http", "http://127.0.0.1:9600/actuator/health/readiness"]
    interval: 2s
    timeout: 5s
    retries: 5
    start_period: 30s

x-environment: &environment
  EVENKEEL_CLUSTER_BROKERS: 0=broker-0:26501,1=broker-1:26501,2=broker-2:26501
  EVENKEEL_NETWORK_HOST: 0.0.0.0
  EVENKEEL_NETWORK_INSECURE: "true"

x-broker-environment: &broker-environment
  <<: *environment
  EVENKEEL_CLUSTER_ID: compose
  EVENKEEL_CLUSTER_PARTITIONS: "12"
  EVENKEEL_CLUSTER_REPLICATION_FACTOR: "3"
  EVENKEEL_DATA_DIRECTORY: /var/lib/evenkeel/broker

services:
  broker-0:
    <<: *process
    command: [broker]
    environment: { <<: *broker-environment, EVENKEEL_CLUSTER_NODE_ID: "0" }
    volumes: ["broker-0:/var/lib/evenkeel"]
  broker-1:
    <<: *process
    command: [broker]
    environment: { <<: *broker-environment, EVENKEEL_CLUSTER_NODE_ID: "1" }
    volumes: ["broker-1:/var/lib/evenkeel"]
  broker-2:
    <<: *process
    command: [broker]
    environment: { <<: *broker-environment, EVENKEEL_CLUSTER_NODE_ID: "2" }
    volumes: ["broker-2:/var/lib/evenkeel"]

  gateway:
    <<: *process
    command: [gateway]
    environment: *environment
    ports:
      - "127.0.0.1:${EVENKEEL_GRPC_PORT:-26500}:26500"
      - "127.0.0.1:${EVENKEEL_HTTP_PORT:-8080}:8080"
      - "127.0.0.1:${EVENKEEL_MONITORING_PORT:-9600}:9600"

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    networks: [cluster]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../dashboards/rules/alerts.yml:/etc/prometheus/rules/alerts.yml:ro
      - ../../dashboards/rules/recording.yml:/etc/prometheus/rules/recording.yml:ro
      - prometheus:/prometheus
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9090/-/ready"]
      interval: 5s
      timeout: 5s
      retries: 5

  grafana:
    image: grafana/grafana:12.1.1
    restart: unless-stopped
    networks: [cluster]
    depends_on: [prometheus]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/evenkeel/evenkeel.json
    ports: ["127.0.0.1:${EVENKEEL_GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./datasource.yml:/etc/grafana/provisioning/datasources/prometheus.yml:ro
      - ../../dashboards/provisioning/dashboards/evenkeel.yml:/etc/grafana/provisioning/dashboards/evenkeel.yml:ro
      - ../../dashboards/evenkeel.json:/var/lib/grafana/dashboards/evenkeel/evenkeel.json:ro
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:3000/api/health"]
      interval: 5s
      timeout: 5s
      retries: 5

networks:
  cluster:

volumes:
  broker-0:
  broker-1:
  broker-2:
  prometheus:
