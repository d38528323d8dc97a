package lock_test

import (
	"testing"

	"github.com/kvd-io/kvd/server/servertest"
)

func TestMain(m *testing.M) { servertest.Main(m) }
