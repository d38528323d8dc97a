package main

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestApplyReadsAFileHoweverItIsSaved(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	pick := func(choices ...string) string { return choices[r.IntN(len(choices))] }
	for range 500 {
		runs := namespaceSetup{Name: "runs", Origin: "s3://b/r/", Writable: true, RollbackAfter: new(24 * time.Hour)}
		want := setup{namespaces: []namespaceSetup{runs}, grants: map[string][]admin.Grant{}}
		indent := pick("  ", "    ")
		lines := []string{
			pick("", "---", "# setup", "%YAML 1.1\n---"),
			"namespaces:",
			indent + "runs:",
			indent + indent + "origin: " + pick("s3://b/r", `"s3://b/r/"`, "|\n"+indent+indent+" s3://b/r"),
			indent + indent + "writable: " + pick("true", "Yes", `"true"`, "on", "1"),
			indent + indent + "rollbackAfter: " + pick("1d", "24h", "'1440m'"),
			"grants:",
		}
		for i := range r.IntN(4) {
			account := fmt.Sprint("team/job-", i)
			want.grants[account] = []admin.Grant{{Namespace: "runs", Read: true, Write: true}}
			lines = append(lines, indent+account+":"+pick(` ["runs:read, write"]`, "\n"+indent+"- runs:read,write"))
		}
		lines = append(lines, pick("", "---", "...", "# end"))
		file := strings.Join(lines, pick("\n", " \n"))
		file = strings.ReplaceAll(file, " s3://b/r \n", " s3://b/r\n") // a block scalar keeps its spaces
		file = pick("", "\uFEFF") + strings.ReplaceAll(file, "\n", pick("\n", "\r\n", "\r"))

		got, err := readSetup("setup.yaml", strings.NewReader(file))
		require.NoError(t, err, "%q", file)
		require.Equal(t, want, got, "%q", file)
	}
}

// numbered repeats a format, with the numbers from 0 to n-1.
func numbered(format string, n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, format, i)
	}
	return b.String()
}

func TestApplyRefusesBeforeItChangesAnything(t *testing.T) {
	for want, file := range map[string]string{
		"input:3: the file contains more than one document": "grants: {a/job: [a:read]}\n---\ngrants: {b/job: [b:read]}\n",
		`input:3: "a/b" is already set on line 2`:           "grants:\n" + strings.Repeat(" a/b: []\n", 3000),
		`input:1: writable: "maybe": expected true`:         "namespaces: {a: {writable: maybe}}",
		"1025 namespaces, but the limit is 1024":            "namespaces:\n" + numbered(" n%d:\n", 1025),
		"4097 accounts, but the limit is 4096":              "grants:\n" + numbered(" a/%d:\n", 4097),
		"257 grants, but the limit is 256":                  "grants:\n a/b:\n" + numbered(" - n%d:read\n", 257),
		"larger than the limit":                             strings.Repeat("#", parse.MaxFileSize+1),
	} {
		_, _, err := newFakeNode(t).run(t, []byte(file), "apply", "-")
		require.ErrorAs(t, err, new(cliflags.UsageError), want)
		require.ErrorContains(t, err, want)
		require.Less(t, len(err.Error()), 200, want)
	}
}

func TestApplyAllocatesInProportionToItsFile(t *testing.T) {
	allocated := func(format string, lines int) uint64 {
		file := "grants:\n" + numbered(format, lines)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, _ = readSetup("setup.yaml", strings.NewReader(file)) // some of the files are invalid
		runtime.ReadMemStats(&after)
		return after.TotalAlloc - before.TotalAlloc
	}
	for _, format := range []string{" a/%d: [s3://b/%[1]d:read]\n", " a/b: [] # %d\n"} {
		require.Less(t, allocated(format, 4000), 20*allocated(format, 400), format)
	}
}
