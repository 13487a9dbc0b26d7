<!-- What Curator needs: mvn -f tests/compatibility/interop/curator/pom.xml dependency:copy-dependencies -DoutputDirectory=FOLDER -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>trioquorum.tests</groupId>
  <artifactId>curator</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.curator</groupId>
      <artifactId>curator-recipes</artifactId>
      <version>5.9.0</version>
    </dependency>
  </dependencies>
</project>
