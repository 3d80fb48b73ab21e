<!-- The class path of the job `solr`. Maven only resolves it, and builds nothing. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>jangada.tests</groupId>
  <artifactId>solr-job</artifactId>
  <version>0</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency>
      <groupId>org.apache.solr</groupId>
      <artifactId>solr-test-framework</artifactId>
      <!-- Maven rejects the POM of solr-core 10.0.0, which lacks the versions of Jackson. -->
      <version>9.10.1</version>
    </dependency>
  </dependencies>
</project>
