#!/bin/sh
# go test -exec runs this in the directory of each package. It keeps the counters of that package's
# tests apart from those of other packages, and from those of the programs that the tests start.
#
# usage: exec.sh COVER_DIR TEST_BINARY ARGUMENT...
set -eu
root=$(cd "$(dirname "$0")/../../../.." && pwd -P)
package=$(pwd -P)
counters=$1/tests/${package#"$root"/}
mkdir -p "$counters"
export GOCOVERDIR="$1/programs"
shift
exec "$@" -test.gocoverdir="$counters"
