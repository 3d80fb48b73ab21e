#!/usr/bin/env bash
# go-zookeeper/zk 1.0.4 with ZooKeeper 3.9.6: `FLWSrvr`, with which health checks ask for a server's
# role, reports a healthy server as failed. The client expects the build date as MM/DD/YYYY, and the
# server prints YYYY-MM-DD. Sessions work, and so does `FLWRuok`.
#
# Output seen:
#   ruok: true
#   srvr: false, unable to parse fields from zookeeper response (no regex matches)
set -euo pipefail
folder=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
dependency() {
    echo "<dependency><groupId>$1</groupId><artifactId>$2</artifactId><version>$3</version></dependency>"
}
cat >pom.xml <<END
<project><modelVersion>4.0.0</modelVersion>
<groupId>finding</groupId><artifactId>finding</artifactId><version>1</version><dependencies>
$(dependency org.apache.zookeeper zookeeper 3.9.6)
$(dependency io.dropwizard.metrics metrics-core 4.1.12.1)
$(dependency org.xerial.snappy snappy-java 1.1.10.5)
</dependencies></project>
END
mvn --batch-mode --quiet -DoutputDirectory=lib \
    org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies
printf '%s\n' dataDir=data clientPortAddress=127.0.0.1 clientPort=24181 admin.enableServer=false \
    '4lw.commands.whitelist=*' >zoo.cfg
java -cp 'lib/*' org.apache.zookeeper.server.ZooKeeperServerMain zoo.cfg >server.log 2>&1 &
server=$!

cat >main.go <<'END'
package main

import (
	"fmt"
	"time"

	"github.com/go-zookeeper/zk"
)

func main() {
	servers := []string{"127.0.0.1:24181"}
	conn, events, _ := zk.Connect(servers, 30*time.Second, zk.WithLogInfo(false))
	defer conn.Close()
	for (<-events).State != zk.StateHasSession {
	}
	fmt.Printf("ruok: %v\n", zk.FLWRuok(servers, 10*time.Second)[0])
	stats, ok := zk.FLWSrvr(servers, 10*time.Second)
	fmt.Printf("srvr: %v, %v\n", ok, stats[0].Error)
}
END
go mod init finding 2>/dev/null
go get github.com/go-zookeeper/zk@v1.0.4 2>/dev/null
seen=$(timeout 300 go run . 2>/dev/null)
echo "$seen"
[ "$seen" = 'ruok: true
srvr: false, unable to parse fields from zookeeper response (no regex matches)' ]
