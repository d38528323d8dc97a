package main

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestUnreachedErrorPaths(t *testing.T) {
	const source = `package p
func f() (int, error) {
	if a { return 0, errReached }
	if b {
		return 0, errUnreached
	}
	g(func() int { return 1 })
	return 1, nil
}`
	// The only call has returned on line 3. Each line has a range, its statements and its hits.
	p, err := parseProfile(`mode: set
github.com/kvd-io/kvd/p/p.go:2.23,3.31 2 1
github.com/kvd-io/kvd/p/p.go:4.2,8.15 5 0
`)
	require.NoError(t, err)
	reached, total := count(p["p"])
	require.Equal(t, 2, reached)
	require.Equal(t, 2+5, total)

	paths, err := unreachedErrorPaths(fstest.MapFS{"p/p.go": {Data: []byte(source)}}, p["p"])
	require.NoError(t, err)
	require.Equal(t, []string{"p/p.go:5: return 0, errUnreached"}, paths)
}
