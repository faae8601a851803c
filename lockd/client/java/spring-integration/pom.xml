<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>lockd</groupId>
    <artifactId>lockd-parent</artifactId>
    <version>0.11.0</version>
  </parent>

  <artifactId>lockd-spring-integration</artifactId>
  <description>Spring Integration's LockRegistry on lockd</description>

  <properties>
    <module.name>lockd.integration</module.name>
  </properties>

  <dependencies>
    <dependency>
      <groupId>lockd</groupId>
      <artifactId>lockd-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>org.springframework.integration</groupId>
      <artifactId>spring-integration-core</artifactId>
      <version>${spring-integration.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
