package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/server/servertest"
)

// A grantRecorder notes the grants that an account has after each of its changes. It refuses any grant on a
// directory named "refused".
type grantRecorder struct {
	*admin.Client
	history []string
}

func (r *grantRecorder) GrantAccount(ctx context.Context, account string, grants ...admin.Grant) (admin.Token, error) {
	if slices.ContainsFunc(grants, func(g admin.Grant) bool { return strings.HasSuffix(g.Namespace, "/refused/") }) {
		return admin.Token{}, kvd.ErrInvalid
	}
	token, err := r.Client.GrantAccount(ctx, account, grants...)
	if err == nil {
		r.history = append(r.history, fmt.Sprint(account, tokenRow(token).Grants))
	}
	return token, err
}

func TestApplyIsJudgedByItsResult(t *testing.T) {
	for name, test := range map[string]struct {
		before, after string
		command       string // runs between the two files
		history       []string
		err           error
		keeps         []string // what the error must say
	}{
		"no grants in the file": {before: `grants: {t/x: ["a:read"]}`, after: `namespaces: {}`},
		"empty grants":          {before: `grants: {t/x: ["a:read"]}`, after: `grants:`, history: []string{"t/x[]"}},
		"a split leaves no gap": {
			before:  `grants: {t/x: ["s3://b/p:read"], t/y: ["s3://b/p:read"]}`,
			after:   `grants: {t/x: ["s3://b/p/a:read", "s3://b/p/b:read"]}`,
			history: []string{"t/y[]", "t/x[s3://b/p/a/:read s3://b/p/b/:read]"},
		},
		"a later account makes room": {
			before:  `grants: {t/y: ["s3://b/p/a:read"]}`,
			after:   `grants: {t/x: ["s3://b/p:read"], t/y: ["s3://b/p:read"]}`,
			history: []string{"t/y[s3://b/p/:read]", "t/x[s3://b/p/:read]"},
		},
		"two accounts are in each other's way": {
			before:  `grants: {t/x: ["s3://b/p:read"], t/y: ["s3://b/p:read"]}`,
			after:   `grants: {t/x: ["s3://b/p/a:read"], t/y: ["s3://b/p/b:read"]}`,
			history: []string{"t/x[]", "t/y[]", "t/x[s3://b/p/a/:read]", "t/y[s3://b/p/b/:read]"},
		},
		"a name replaces a wider URL": {
			before:  `grants: {t/x: ["s3://b/p:admin"]}`,
			after:   `{namespaces: {a: {origin: "s3://b/p/a"}}, grants: {t/x: ["a:read"]}}`,
			history: []string{"t/x[s3://b/p/:read]", "t/x[a:read]"},
		},
		"a refusal stops nothing else": {
			before:  `grants: {t/x: ["s3://b/taken:read,write"]}`,
			after:   `grants: {t/x: ["s3://b/taken/a:read", "s3://b/p:read"]}`,
			history: []string{"t/x[s3://b/taken/:read]", "t/x[s3://b/p/:read s3://b/taken/:read]"},
			err:     kvd.ErrInvalid,
			keeps:   []string{"t/x keeps its grant on s3://b/taken/"},
		},
		"a namespace outlasts the old grants": {
			before:  `grants: {t/x: ["s3://b/p:read,write"], t/y: ["s3://b/p:read"], t/z: ["s3://b/p:read"]}`,
			command: "-n s3://b/p get a/sample",
			after:   `grants: {t/x: ["s3://b/p/a:read"], t/y: ["s3://b/p/b:read"]}`,
			history: []string{"t/x[s3://b/p/:read]", "t/z[]"},
			err:     kvd.ErrInvalid,
			keeps:   []string{"t/x keeps its grant on s3://b/p/", "t/y keeps its grant on s3://b/p/"},
		},
		"a token is in the way too": {
			before:  `grants: {t/x: ["s3://b/taken:read"], t/y: ["s3://b/taken:read"]}`,
			after:   `grants: {t/x: ["s3://b/taken/a:read"], t/y: ["s3://b/taken/b:read"]}`,
			history: []string{"t/x[]", "t/y[]", "t/x[s3://b/taken/:read]", "t/y[s3://b/taken/:read]"},
			err:     kvd.ErrInvalid,
			keeps:   []string{"t/x keeps its grant on s3://b/taken/", "t/y keeps its grant on s3://b/taken/"},
		},
		"a new grant is in the way of a restored one": {
			before: `grants: {t/x: ["s3://b/p:read"], t/y: ["s3://b/p:read"]}`,
			after:  `grants: {t/x: ["s3://b/p/a:read"], t/y: ["s3://b/p/refused:read"]}`,
			history: []string{
				"t/x[]", "t/y[]", "t/x[s3://b/p/a/:read]",
				"t/x[]", "t/y[s3://b/p/:read]", "t/x[s3://b/p/:read]",
			},
			err:   kvd.ErrInvalid,
			keeps: []string{"t/x keeps its grant on s3://b/p/", "t/y keeps its grant on s3://b/p/"},
		},
		"a new namespace would be in the way of a restored grant": {
			before: `grants: {t/x: ["s3://b/p:read"], t/y: ["s3://b/p:read"]}`,
			after: `{namespaces: {a: {origin: "s3://b/p/a"}},
				grants: {t/x: ["s3://b/p/x/refused:read"], t/y: ["s3://b/p/y/refused:read"]}}`,
			history: []string{"t/x[]", "t/y[]", "t/x[s3://b/p/:read]", "t/y[s3://b/p/:read]"},
			err:     kvd.ErrInvalid,
			keeps:   []string{"t/x keeps its grant on s3://b/p/", "t/y keeps its grant on s3://b/p/"},
		},
		"the namespace of a new grant is refused": {
			before:  `grants: {t/x: ["s3://b/taken:read"]}`,
			after:   `{namespaces: {a: {origin: "s3://b/taken/a"}}, grants: {t/x: ["a:read"]}}`,
			history: []string{"t/x[a:read]", "t/x[]", "t/x[s3://b/taken/:read]"},
			err:     kvd.ErrInvalid,
			keeps:   []string{"t/x keeps its grant on s3://b/taken/"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSlowBucket(t, func(t *testing.T, b *slowBucket) {
				b.Put("p/a/sample", nil)
				b.mustRun("token create other --grant s3://b/taken:read")
				apply := func(file string, a setupClient) error {
					s, err := readSetup("setup.yaml", strings.NewReader(file))
					require.NoError(t, err)
					return s.apply(t.Context(), a)
				}
				require.NoError(t, apply(test.before, b.admin))
				if test.command != "" {
					b.mustRun(test.command)
				}
				recorder := &grantRecorder{Client: b.admin}
				err := apply(test.after, recorder)
				require.ErrorIs(t, err, test.err)
				require.Equal(t, test.history, recorder.history)
				for _, text := range test.keeps {
					require.ErrorContains(t, err, text)
				}
			})
		})
	}
}

func TestApplyTimesOutWaitingForUploads(t *testing.T) {
	file := servertest.SecretFile(t, `grants: {t/x: ["s3://b/runs:read"], t/y: ["s3://b/runs:read"]}`)
	withSlowBucket(t, func(t *testing.T, b *slowBucket) {
		b.mustRun("-n s3://b/runs put slow weights")
		for _, account := range []string{"t/x", "t/y", "t/dropped"} {
			b.mustRun("grant " + account + " s3://b:read,write")
		}
		stderr, code := b.run("apply --timeout 3s " + file)
		require.Equal(t, exitUnavailable, code, stderr)
		require.Contains(t, stderr, "t/x keeps its grant on s3://b/")
		have, err := accountGrants(t.Context(), b.admin)
		require.NoError(t, err)
		kept := []admin.Grant{{Namespace: "s3://b/", Read: true}}
		require.Equal(t, map[string][]admin.Grant{"t/x": kept, "t/y": kept}, have)
	})
}

func TestApplyReadsRollbackAfter(t *testing.T) {
	s, err := readSetup("setup.yaml", strings.NewReader(`{"namespaces": {"a": {"rollbackAfter": "5m"}, "b": {}}}`))
	require.NoError(t, err)
	require.Equal(t, []namespaceSetup{{Name: "a", RollbackAfter: new(5 * time.Minute)}, {Name: "b"}}, s.namespaces)
}

func TestApplyRejectsBadFiles(t *testing.T) {
	for _, file := range []string{
		``,
		`grant: {}`,
		`namespaces: {a: {writeable: true}}`,
		`namespaces: {a: {rollbackAfter: 300}}`,
		`grants: [team/x]`,
		`grants: {team/x: ["a"]}`,
		`grants: {team/x: ["a:read", "a:write"]}`,
		`grants: {team/x: ["s3://b/p/a:read", "s3://b/p-2:read"], team/y: ["s3://b/p:read"]}`,
		`namespaces: {a: {origin: "s3://b"}, b: {origin: "s3://b/p"}}`,
		`{namespaces: {a: {origin: "s3://b/p"}}, grants: {team/x: ["s3://b/p/a:read"]}}`,
	} {
		_, err := readSetup("setup.yaml", strings.NewReader(file))
		require.ErrorAs(t, err, new(cliflags.UsageError), file)
	}
}

// UpdateNamespace plays a cluster that cannot save its state.
func (n *fakeNode) UpdateNamespace(
	context.Context, *kvdv1.UpdateNamespaceRequest,
) (*kvdv1.UpdateNamespaceResponse, error) {
	return nil, injectedError(codes.FailedPrecondition, kvdv1.ErrorDetail_REASON_NOT_SAVED)
}

// An earlier run has created the namespace or revoked the grants, but could not save that.
func TestRepeatedApplySucceedsOnlyIfItIsSaved(t *testing.T) {
	n := newFakeNode(t)
	n.namespaces = []*kvdv1.NamespaceInfo{{Id: 1, Name: defaultNamespace}, {Id: 2, Name: "a", Origin: "s3://bucket/"}}
	for _, file := range []string{`namespaces: {a: {origin: "s3://bucket"}}`, `grants: {}`} {
		_, _, err := n.run(t, []byte(file), "apply", "-")
		require.ErrorIs(t, err, kvd.ErrNotSaved, file)
	}
}
