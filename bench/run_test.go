package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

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
	require.Equal(t, map[string]float64{
		`kvd_raft_groups{state="active"}`:   1,
		`kvd_raft_groups{state="quiesced"}`: 256,
		"kvd_raft_messages_total":           1.5e6,
	}, got)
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

func TestPercentile(t *testing.T) {
	xs := []float64{5, 1, 4, 2, 3}
	require.Equal(t, 3.0, percentile(xs, 50))
	require.Equal(t, 5.0, percentile(xs, 99))
	require.Equal(t, 1.0, percentile(xs, 20))
	require.Equal(t, 2.0, percentile(xs, 21))
	require.Zero(t, percentile(nil, 50))
	require.Equal(t, []float64{5, 1, 4, 2, 3}, xs)
}

func TestRunReport(t *testing.T) {
	r := &runReport{
		Columns:  []string{"round", "ratio"},
		Results:  []result{cost("memory", 3.01, "MiB"), medianRatio("epoch", []float64{0.9, 0.5, 0.7}, "S3")},
		Notes:    []string{"a note"},
		Failures: []string{"a failure"},
		Commit:   "abc",
	}
	r.row(1, 0.123456)
	var table, doc bytes.Buffer
	require.NoError(t, r.write(&table, "table"))
	for _, want := range []string{"0.1235", "3.01", "of S3", "0.5 to 0.9", "a note", "a failure", "abc"} {
		require.Contains(t, table.String(), want)
	}
	require.NoError(t, r.write(&doc, "json"))
	var back runReport
	require.NoError(t, json.Unmarshal(doc.Bytes(), &back))
	require.Equal(t, r.Results, back.Results)
}
