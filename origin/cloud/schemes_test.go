package cloud

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
)

func TestOriginKnowsEveryScheme(t *testing.T) {
	for scheme := range schemes {
		canonical, err := objecturl.ParseDir(scheme + "://")
		require.NoError(t, err)
		require.Contains(t, origin.Schemes, strings.TrimSuffix(canonical, "://"))
	}
}
