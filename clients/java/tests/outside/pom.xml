<?xml version="1.0" encoding="UTF-8"?>
<!-- An application, and a clone of Evenkeel beside it. `../../run outside` copies it out of the checkout. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>outside</groupId>
  <artifactId>all</artifactId>
  <version>0</version>
  <packaging>pom</packaging>

  <modules>
    <module>evenkeel/clients/java</module>
    <module>app</module>
  </modules>
</project>
