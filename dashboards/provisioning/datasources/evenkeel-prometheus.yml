# Install in /etc/grafana/provisioning/datasources/, with the address of your Prometheus. The name is specific so that it
# overwrites no other data source. It is not the default, because Grafana does not start with two.
apiVersion: 1
datasources:
  - name: Prometheus of Evenkeel
    type: prometheus
    access: proxy
    url: http://localhost:9090
    jsonData:
      # As in deploy/prometheus.yml: $__rate_interval is worked out from it.
      timeInterval: 5s
