# Unpacks the jars into an empty Maven repository, and runs examples/java.
source "$(dirname "$0")/common.sh"

mkdir repository
tar -xzf "$PACKAGES/lockd-java-$VERSION.tar.gz" -C repository

dependency() {
  echo "<dependency><groupId>$1</groupId><artifactId>$2</artifactId>"
  echo "<version>$3</version></dependency>"
}
# The project names only the adapters, so Maven must find the client through their poms.
cat > pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>mailer</artifactId><version>1</version>
  <dependencies>
    $(dependency lockd lockd-shedlock "$VERSION")
    $(dependency lockd lockd-spring-integration "$VERSION")
    $(dependency org.postgresql postgresql 42.7.8)
  </dependencies>
</project>
END
mvn --batch-mode --quiet -Dmaven.repo.local="$PWD/repository" \
  org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
for jar in target/dependency/lockd-*.jar; do
  jar --list --file "$jar" | grep META-INF/README.md
done

cp "$EXAMPLES/java/Mailer.java" .
export CLASSPATH='target/dependency/*'
export JDBC_URL="jdbc:postgresql://127.0.0.1:$GATEWAY_PORT/postgres?user=postgres"
java Mailer.java enqueue ada@example.org
check_job "SELECT count(*) FROM mails WHERE state = 'sent'" java Mailer.java drain true
