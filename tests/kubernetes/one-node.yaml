# What the scenarios add to `helm install`, so that a cluster fits on one small node.
broker:
  hostSpread: ScheduleAnyway
  partitions: 5
  resources:
    requests: { cpu: 10m, memory: 64Mi }
gateway:
  resources:
    requests: { cpu: 10m, memory: 64Mi }
