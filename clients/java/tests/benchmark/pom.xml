<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>evenkeel</groupId>
    <artifactId>tests</artifactId>
    <version>0</version>
  </parent>
  <artifactId>benchmark</artifactId>

  <dependencies>
    <dependency>
      <groupId>evenkeel</groupId>
      <artifactId>evenkeel-client</artifactId>
      <version>${evenkeel.version}</version>
    </dependency>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.7</version>
    </dependency>
  </dependencies>
</project>
