//go:build e2e || rdmaguest

package e2e

import (
	"bufio"
	"bytes"
	"io"
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

// metrics scrapes the lines that match which, whose two groups are a key and its value.
func metrics(t testing.TB, url string, which *regexp.Regexp) map[string]float64 {
	t.Helper()
	resp, err := creds.HTTPClient().Get(url)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	all, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	got := map[string]float64{}
	lines := bufio.NewScanner(bytes.NewReader(all))
	for lines.Scan() {
		if m := which.FindStringSubmatch(lines.Text()); m != nil {
			got[m[1]], err = strconv.ParseFloat(m[2], 64)
			require.NoError(t, err)
		}
	}
	return got
}
