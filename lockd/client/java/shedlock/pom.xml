<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>lockd</groupId>
    <artifactId>lockd-parent</artifactId>
    <version>0.11.0</version>
  </parent>

  <artifactId>lockd-shedlock</artifactId>
  <description>ShedLock's LockProvider on lockd</description>

  <properties>
    <module.name>lockd.shedlock</module.name>
  </properties>

  <dependencies>
    <dependency>
      <groupId>lockd</groupId>
      <artifactId>lockd-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-core</artifactId>
      <version>${shedlock.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
