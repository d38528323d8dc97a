package parse

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// rounds is the number of random cases in each property test.
const rounds = 2000

func newRand(t *testing.T) *rand.Rand { return rand.New(rand.NewPCG(testutil.Seed(t), 0)) }

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// pad surrounds text with what a copy, a paste or a file from Windows may add.
func pad(r *rand.Rand, text string) string {
	return pick(r, "", " ", "\t") + text + pick(r, "", " ", "\n", "\r", "\r\n", "\u00a0")
}

func anyCase(r *rand.Rand, text string) string {
	return pick(r, text, strings.ToUpper(text), strings.ToLower(text))
}

func TestSizeReadsEverySpelling(t *testing.T) {
	r := newRand(t)
	for range rounds {
		power := 1 + r.IntN(4)
		unit := "KMGT"[power-1 : power]
		base := 1000.0
		if r.IntN(2) == 0 {
			unit += "i"
			base = 1024
		}
		quarters := r.IntN(4000) // which floating point holds exactly
		number := fmt.Sprint(float64(quarters) / 4)
		text := pad(r, number+pick(r, "", " ", "\u00a0")+anyCase(r, unit+pick(r, "", "B")))
		size, err := Size(text)
		require.NoError(t, err, "%q", text)
		require.Equal(t, uint64(quarters)*uint64(math.Pow(base, float64(power)))/4, size, "%q", text)

		exact := r.Uint64N(math.MaxInt64)
		size, err = Size(fmt.Sprint(exact))
		require.NoError(t, err)
		require.Equal(t, exact, size)
	}
}

func TestSizeRefusesCommas(t *testing.T) {
	r := newRand(t)
	for range rounds {
		text := fmt.Sprintf("%d,%d%s", r.IntN(1000), r.IntN(1000), pick(r, "", "M", "GiB"))
		_, err := Size(text)
		require.ErrorContains(t, err, "comma", text)
	}
}

func TestSizeRefuses(t *testing.T) {
	for _, text := range []string{"", "G", "-1G", "1.5", "4.096 B", "1.2.3G", "1 500M", "1e9", "8EiB", "50%", "１G"} {
		_, err := Size(text)
		require.Error(t, err, text)
	}
}

func TestDurationReadsDaysAndWhatGoPrints(t *testing.T) {
	r := newRand(t)
	for range rounds {
		rest := time.Duration(r.Int64N(int64(48 * time.Hour)))
		halfDays := r.IntN(20000)
		days := fmt.Sprint(float64(halfDays)/2, "d")
		whole := time.Duration(halfDays) * 12 * time.Hour
		for _, c := range []struct {
			text string
			want time.Duration
		}{
			{rest.String(), rest},
			{days, whole},
			{days + rest.String(), whole + rest},
			{"-" + days + rest.String(), -whole - rest},
		} {
			d, err := Duration(pad(r, c.text))
			require.NoError(t, err, c.text)
			require.Equal(t, c.want, d, c.text)
		}
	}
}

func TestDurationRefuses(t *testing.T) {
	for _, text := range []string{"", "5", "d", "1,5h", "1d5", "1d0", "1d-1h", "1day", "1M", "01:30", "106752d", "1..d"} {
		_, err := Duration(text)
		require.Error(t, err, text)
	}
}

func TestBool(t *testing.T) {
	r := newRand(t)
	words := map[bool][]string{
		true:  {"1", "True", "t", "Yes", "y", "On"},
		false: {"0", "False", "f", "No", "n", "Off"},
	}
	for range rounds {
		want := r.IntN(2) == 0
		word := anyCase(r, pick(r, words[want]...))
		got, err := Bool(pad(r, word))
		require.NoError(t, err, word)
		require.Equal(t, want, got, word)

		_, err = Bool(word + pick(r, "x", "1", ",", `"`))
		require.Error(t, err, word)
	}
}

func TestEnv(t *testing.T) {
	t.Setenv("KVD_TLS", "")
	on, err := Env("KVD_TLS", Bool)
	require.NoError(t, err)
	require.False(t, on)

	t.Setenv("KVD_TLS", "maybe")
	_, err = Env("KVD_TLS", Bool)
	require.EqualError(t, err, `KVD_TLS="maybe": expected true or false`)
}

func TestQuoteShortensLongText(t *testing.T) {
	require.Equal(t, `"a\n"`, Quote("a\n"))
	require.Equal(t, `"`+strings.Repeat("a", maxQuoted)+`"... (1000 bytes)`, Quote(strings.Repeat("a", 1000)))
}
