package cliflags

import (
	"errors"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

func TestValueError(t *testing.T) {
	fs := pflag.NewFlagSet("test", pflag.ContinueOnError)
	fs.Duration("duration", 0, "")
	fs.Bool("bool", false, "")
	fs.Int("int", 0, "")
	fs.Uint16("uint16", 0, "")
	fs.Uint64("uint64", 0, "")
	useParsers(fs)
	for flag, want := range map[string]string{
		"duration": "expected a duration such as 500ms, 10s, 5m, 12h or 30d",
		"bool":     "expected true or false",
		"int":      "expected an integer",
		"uint16":   "expected an integer from 0 to 65535",
		"uint64":   "expected an integer from 0 to 18446744073709551615",
	} {
		require.EqualError(t, ValueError(fs.Parse([]string{"--" + flag + "=often"})), want)
	}
	other := errors.New("another")
	require.Equal(t, other, ValueError(other))
}
