package fuseconn

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMeter(t *testing.T) {
	at := func(seconds int64) time.Time { return time.Unix(seconds, 0) }
	var m meter
	m.begin(1, at(1), true)
	m.begin(1, at(2), false) // read-ahead
	m.end(1, at(3))
	m.end(1, at(4))
	m.begin(2, at(6), true)
	m.begin(3, at(8), true)
	m.end(2, at(9))
	want := Usage{Reads: 3, Wait: 8 * time.Second, Elapsed: 20 * time.Second}
	require.Equal(t, want, m.take(at(10), 10*time.Second))
	want = Usage{Wait: 10 * time.Second, Elapsed: 10 * time.Second}
	require.Equal(t, want, m.take(at(20), 10*time.Second), "one thread is still waiting")
}
