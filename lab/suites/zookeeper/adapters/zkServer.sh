#!/bin/sh
# Runs Apache ZooKeeper from the jars in the folder `lib` beside this script.
#
#   zkServer.sh start-foreground zoo.cfg
#
# JVMFLAGS and SERVER_JVMFLAGS hold the server's properties. ZK_JVM replaces the options of the JVM,
# which by default favour a quick start over speed. ZK_JAVA names the JVM.
[ "$1" = start-foreground ] || { echo "usage: zkServer.sh start-foreground zoo.cfg" >&2; exit 2; }
home=$(dirname "$(readlink -f "$0")")
set -f  # A property may hold a star.
exec "${ZK_JAVA:-java}" ${ZK_JVM--Xmx256m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC} \
    -Dzookeeper.admin.enableServer=false -Dzookeeper.jmx.log4j.disable=true \
    $JVMFLAGS $SERVER_JVMFLAGS -cp "$home/lib/*" \
    org.apache.zookeeper.server.quorum.QuorumPeerMain "$2"
