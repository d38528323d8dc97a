package harness

import (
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
