package report

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/api/kvd"
	_ "github.com/kvd-io/kvd/internal/test/testenv"
)

func TestDenialHasARemedy(t *testing.T) {
	require.Contains(t, explain(fmt.Errorf("check reads: %w", kvd.ErrDenied)), "--namespace")
	require.NotContains(t, explain(kvd.ErrUnavailable), "--namespace")
}
