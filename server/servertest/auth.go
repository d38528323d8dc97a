package servertest

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// PeerSecret is the secret with which the nodes of a cluster with tokens authenticate each other.
const PeerSecret = "a peer secret for tests that is longer than 32 bytes"

// RootToken is the root token of the fixtures that require tokens, which their SDK clients hold.
var RootToken = TokenOf("root", "writable")

// TokenOf returns an auth token derived from the given ID and secret.
func TokenOf(id, secret string) string {
	sum := sha256.Sum256([]byte(secret))
	return "kvd_" + id + "_" + hex.EncodeToString(sum[:])
}

// HashToken returns a token's ID and the hash of its secret, which are what a cluster stores.
func HashToken(t testing.TB, token string) (id string, sum []byte) {
	id, secret, err := meta.ParseToken(token)
	require.NoError(t, err)
	s := sha256.Sum256(secret[:])
	return id, s[:]
}

// WithToken returns a context that authenticates RPCs with the given token, unless that is empty.
func WithToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, auth.AuthorizationKey, "Bearer "+token)
}

// An AuthCluster is a cluster that requires tokens. Tests use it through RPCs, without the SDK.
type AuthCluster struct {
	*Cluster
	Root    string
	Created int
}

// StartAuth is like [Start] for an AuthCluster. It also waits until all shards have leaders and all
// nodes accept tokens, because its tests make RPCs that they do not retry.
func StartAuth(t testing.TB, nodes int, shards uint32, change ...func(*server.Config)) *AuthCluster {
	g := &AuthCluster{Root: TokenOf(meta.RootTokenID, "root")}
	rootFile, peerFile := SecretFile(t, g.Root), SecretFile(t, PeerSecret)
	auth := func(c *server.Config) {
		c.Auth = server.AuthConfig{Mode: server.AuthTokens, RootTokenFile: rootFile}
		if nodes > 1 {
			c.Auth.PeerSecretFile = peerFile
		}
	}
	g.Cluster = Start(t, nodes, shards, append([]func(*server.Config){auth}, change...)...)
	for shard := range shards + 1 {
		testutil.Eventually(t, "a leader", func() bool {
			return slices.ContainsFunc(g.Nodes, func(n *Node) bool {
				st := n.Store.Host.Group(raft.GroupID(shard))
				return st != nil && st.Status().Leading && (shard == 0 || n.Replica(shard).ServedTerm() != 0)
			})
		})
	}
	for _, n := range g.Nodes {
		testutil.Eventually(t, "the node accepts tokens", func() bool { return n.Access.Trust.Check() == nil })
	}
	return g
}

// CreateNamespace creates a namespace and returns its ID.
func (g *AuthCluster) CreateNamespace(name string) uint32 {
	r, err := g.ClusterClient(0).CreateNamespace(WithToken(Context(g.T), g.Root),
		&kvdv1.CreateNamespaceRequest{Name: name})
	require.NoError(g.T, err)
	return r.GetNamespace().GetId()
}

// CreateToken creates a token with the given grants, such as "a:read,write".
func (g *AuthCluster) CreateToken(ttl time.Duration, grants ...string) string {
	g.Created++
	token := TokenOf(fmt.Sprintf("%016x", g.Created), fmt.Sprint("secret ", g.Created))
	ID, sum := HashToken(g.T, token)
	req := &kvdv1.CreateTokenRequest{
		Id:           ID,
		Name:         fmt.Sprintf("token-%d", g.Created),
		SecretSha256: sum,
		TtlMs:        uint64(ttl / time.Millisecond),
	}
	for _, text := range grants {
		ns, rights, _ := strings.Cut(text, ":")
		grant := &kvdv1.Grant{Namespace: ns}
		for _, r := range strings.Split(rights, ",") {
			switch r {
			case "read":
				grant.Read = true
			case "write":
				grant.Write = true
			case "admin":
				grant.Admin = true
			}
		}
		req.Grants = append(req.Grants, grant)
	}
	_, err := g.ClusterClient(0).CreateToken(WithToken(Context(g.T), g.Root), req)
	require.NoError(g.T, err)
	return token
}

// RevokeToken revokes a token.
func (g *AuthCluster) RevokeToken(token string) {
	id, _ := HashToken(g.T, token)
	_, err := g.ClusterClient(0).RevokeToken(WithToken(Context(g.T), g.Root), &kvdv1.RevokeTokenRequest{Id: id})
	require.NoError(g.T, err)
}

// StartWithStore starts a virtual cluster that requires tokens, and returns an operator's configuration.
func StartWithStore(t *testing.T, nodes int, store origin.Store, change ...func(*server.Config)) core.Config {
	auth := server.AuthConfig{
		Mode:           server.AuthTokens,
		RootTokenFile:  SecretFile(t, RootToken),
		PeerSecretFile: SecretFile(t, PeerSecret),
		AllowPlaintext: true,
	}
	c := Start(t, nodes, 2, append(change, func(cfg *server.Config) {
		cfg.Auth = auth
		cfg.Stores = []origin.Store{store}
	})...)
	return core.Config{Config: kvd.Config{
		Endpoints:           c.Configs[0].Join,
		Dialer:              Dial,
		Transport:           kvd.TransportGRPC,
		Token:               RootToken,
		AllowPlaintextToken: true,
		Logger:              Logger(t),
	}}
}
