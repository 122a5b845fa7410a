# Built by build.sh, which prepares the build context: a static binary and nothing else.
FROM scratch

ARG VERSION
ARG REVISION
ARG CREATED
LABEL org.opencontainers.image.title="Evenkeel" \
      org.opencontainers.image.description="A replicated key-value store that keeps its leaders balanced: broker, gateway and command line" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION" \
      org.opencontainers.image.created="$CREATED"

COPY rootfs/ /
# A new volume mounted here inherits this owner.
COPY --chown=65532:65532 data/ /var/lib/evenkeel/

USER 65532:65532
WORKDIR /var/lib/evenkeel
# gRPC of the gateway and of the broker, HTTP API of the gateway, metrics and health of both.
EXPOSE 26500 26501 8080 9600
STOPSIGNAL SIGTERM
# Checks liveness rather than readiness. Swarm and others kill unhealthy containers, and must not kill a
# broker that only waits for its peers or is catching up. With TLS, set an https URL, and EVENKEEL_CA.
ENV EVENKEEL_PROBE_URL=http://127.0.0.1:9600/actuator/health/liveness
HEALTHCHECK --interval=5s --timeout=5s --start-period=30s --retries=3 CMD ["/evenkeel", "probe", "http"]
ENTRYPOINT ["/evenkeel"]
CMD ["--help"]
