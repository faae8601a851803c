<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>lockd</groupId>
    <artifactId>lockd-parent</artifactId>
    <version>0.11.0</version>
  </parent>

  <artifactId>lockd-client</artifactId>
  <description>Distributed locks, and a DataSource that fences the transactions under them</description>

  <properties>
    <module.name>lockd</module.name>
  </properties>
</project>
