package main

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParseMetrics(t *testing.T) {
	got, err := parseMetrics(strings.NewReader(`# HELP kvd_raft_groups Raft groups, by state.
# TYPE kvd_raft_groups gauge
kvd_raft_groups{state="active"} 1
kvd_raft_groups{state="quiesced"} 256
kvd_raft_messages_total 1.5e+06
`))
	require.NoError(t, err)
	require.Equal(t, map[string]float64{activeSeries: 1, quiescedSeries: 256, messagesSeries: 1.5e6}, got)
	_, err = parseMetrics(strings.NewReader("kvd_raft_groups many\n"))
	require.ErrorContains(t, err, `line "kvd_raft_groups many"`)
}

func TestProcField(t *testing.T) {
	path := filepath.Join(t.TempDir(), "io")
	require.NoError(t, os.WriteFile(path, []byte("cancelled_write_bytes: 1\nwrite_bytes: 8192\n"), 0o600))
	n, err := procField(path, "write_bytes")
	require.NoError(t, err)
	require.EqualValues(t, 8192, n)
	_, err = procField(path, "rchar")
	require.Error(t, err)
}

func TestIdleBound(t *testing.T) {
	at := time.Unix(1000, 0)
	read := func(after, cpu time.Duration, messages float64) reading {
		return reading{at: at.Add(after), cpu: cpu, metrics: map[string]float64{quiescedSeries: 256, activeSeries: 1, messagesSeries: messages}}
	}
	r := &runReport{}
	r.idle(1, read(0, time.Second, 7), read(20*time.Second, 1250*time.Millisecond, 17))
	require.Equal(t, [][]any{{uint64(1), 1.25, 257.0, 256.0, 0.5, 0.0}}, r.Rows)
	require.Empty(t, r.missed())
	r.idle(2, read(0, time.Second, 7), read(20*time.Second, 2200*time.Millisecond, 17))
	require.Equal(t, []string{"CPU of node 2 is 6 % of a core, want <= 5"}, r.missed())
}

func TestIdleAndRestartFlags(t *testing.T) {
	for _, args := range [][]string{
		{"idle", "--nodes=0"}, {"idle", "--shards=0"}, {"idle", "--seconds=0"}, {"idle", "--rest=-1"}, {"idle", "--output=xml"},
		{"restart", "--nodes=0"}, {"restart", "--keys=0"}, {"restart", "--size=7"}, {"restart", "--clients=0"}, {"restart", "--rounds=0"},
	} {
		cmd := newCommand()
		cmd.SetArgs(append(args, "--dir", t.TempDir(), "--kvd-bin", "none"))
		cmd.SetErr(&bytes.Buffer{})
		require.ErrorContains(t, cmd.ExecuteContext(context.Background()), "want", strings.Join(args, " "))
	}
}
