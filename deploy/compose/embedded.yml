# Three brokers, each with a gateway inside, and nothing else:
#
#   docker compose -f deploy/compose/embedded.yml up -d
#
# Broker 0 has the usual ports on 127.0.0.1. The others serve gRPC on 26510 and 26520.

# The same project as compose.yml, so the brokers keep their volumes.
name: evenkeel

services:
  broker-0:
    extends: { file: compose.yml, service: broker-0 }
    environment: { EVENKEEL_GATEWAY_ENABLE: "true" }
    stop_grace_period: 60s
    ports: ["127.0.0.1:26500:26500", "127.0.0.1:8080:8080", "127.0.0.1:9600:9600"]
  broker-1:
    extends: { file: compose.yml, service: broker-1 }
    environment: { EVENKEEL_GATEWAY_ENABLE: "true" }
    stop_grace_period: 60s
    ports: ["127.0.0.1:26510:26500"]
  broker-2:
    extends: { file: compose.yml, service: broker-2 }
    environment: { EVENKEEL_GATEWAY_ENABLE: "true" }
    stop_grace_period: 60s
    ports: ["127.0.0.1:26520:26500"]

networks:
  cluster:

volumes:
  broker-0:
  broker-1:
  broker-2:
