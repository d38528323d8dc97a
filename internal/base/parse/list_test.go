package parse

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func randomHost(r *rand.Rand) string {
	return pick(r,
		fmt.Sprintf("gpu-%d", r.IntN(100)),
		fmt.Sprintf("kvd_%d.Lab.example.", r.IntN(100)),
		fmt.Sprintf("%d.nodes", r.IntN(100)),
		netip.AddrFrom4([4]byte{10, byte(r.Uint32()), 0, byte(r.Uint32())}).String(),
		fmt.Sprintf("fd00::%x", r.IntN(1<<16)),
		"fe80::1%eth0.7")
}

// joinAsTyped puts a random one of the separators between the entries, and maybe after the last.
func joinAsTyped(r *rand.Rand, entries []string, separators ...string) string {
	text := pick(r, "", " ", "\n", "\uFEFF") + entries[0]
	for _, entry := range entries[1:] {
		text += pick(r, separators...) + entry
	}
	return text + pick(r, "", pick(r, separators...))
}

var listSeparators = []string{",", ", ", " , ", ",\u00a0", "\n", "\r\n", "\r", ",\n  ", "\n\n"}

func TestWordsFindsEveryEntry(t *testing.T) {
	r := newRand(t)
	for range rounds {
		hosts := make([]string, 1+r.IntN(8))
		for i := range hosts {
			hosts[i] = randomHost(r)
		}
		text := joinAsTyped(r, hosts, append(listSeparators, " ", "\t")...)
		got, err := Words(text)
		require.NoError(t, err, "%q", text)
		require.Equal(t, hosts, got, "%q", text)
	}
}

func TestListFindsEveryEntry(t *testing.T) {
	r := newRand(t)
	for range rounds {
		paths := make([]string, 1+r.IntN(8))
		for i := range paths {
			paths[i] = pick(r, "/mnt/a", "/Volumes/My Drive", "s3://b/é #1?endpoint=http://h:9000")
		}
		text := joinAsTyped(r, paths, listSeparators...)
		got, err := List(text)
		require.NoError(t, err, "%q", text)
		require.Equal(t, paths, got, "%q", text)
	}
}

func TestListQuotes(t *testing.T) {
	got, err := List(`/a, "/b,c"`)
	require.NoError(t, err)
	require.Equal(t, []string{"/a", "/b,c"}, got)

	_, err = List(`/a, "/b`)
	require.Error(t, err)
}

func TestLengthOfLists(t *testing.T) {
	for _, parse := range []func(string) ([]string, error){Words, List} {
		got, err := parse("")
		require.NoError(t, err)
		require.Empty(t, got)

		_, err = parse(" ,\n")
		require.ErrorIs(t, err, errNoEntry)

		_, err = parse("a, ,b")
		require.ErrorIs(t, err, errMissingEntry)

		got, err = parse(strings.Repeat("a,", MaxEntries))
		require.NoError(t, err)
		require.Len(t, got, MaxEntries)

		_, err = parse(strings.Repeat("a,", MaxEntries+1))
		require.ErrorIs(t, err, errTooManyEntries)
	}
}

func TestAddressReadsHostsAndPorts(t *testing.T) {
	const defaultPort = 7400
	r := newRand(t)
	for range rounds {
		want := randomHost(r)
		wantPort := 1 + r.IntN(65535)
		host, port, err := Address(net.JoinHostPort(want, fmt.Sprint(wantPort)), pick(r, 0, defaultPort))
		require.NoError(t, err)
		require.Equal(t, want, host)
		require.Equal(t, wantPort, port)

		host, port, err = Address(pick(r, want, "["+want+"]"), defaultPort)
		require.NoError(t, err)
		require.Equal(t, want, host)
		require.Equal(t, defaultPort, port)

		_, _, err = Address(want, 0)
		require.ErrorContains(t, err, "has no port")
	}
}

func TestAddressRefuses(t *testing.T) {
	for _, text := range []string{
		"", ":7400", "a:", "a:0", "a:65536", "a:http", "a:1;b:1", "a;b", " a:1", `"a:1"`, "http://a:1", "a:1/", "7400",
		"10.0.0.256:1", "10.0.1:1", "gpu[1-4]", "[a:1", "$HOST:1", "-oProxyCommand=x", "a..b", "#", "fe80::1%a;b",
		strings.Repeat("a", maxHostSize+1),
	} {
		_, _, err := Address(text, 7400)
		require.ErrorContains(t, err, Quote(text))
	}
}
