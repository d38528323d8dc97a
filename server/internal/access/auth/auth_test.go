package auth

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Plaintext credentials are accepted only on loopback or with AllowPlaintext.
func TestPlaintextCredentials(t *testing.T) {
	token, file := tokenOf(meta.RootTokenID, "root"), filepath.Join(t.TempDir(), "root")
	require.NoError(t, os.WriteFile(file, []byte(token), 0o600))
	root, err := Config{RootTokenFile: file}.loadRootToken()
	require.NoError(t, err)
	a := &Authenticator{
		Config: Config{Mode: ModeTokens}, Credentials: Credentials{PeerProof: "proof"},
		Tokens: meta.NewTokens(root), Members: noPeers{}, Clock: clock.System,
	}
	from := func(ip string, pairs ...string) context.Context {
		ctx := grpcpeer.NewContext(t.Context(), &grpcpeer.Peer{Addr: &net.TCPAddr{IP: net.ParseIP(ip)}})
		return metadata.NewIncomingContext(ctx, metadata.Pairs(pairs...))
	}
	for _, allowed := range []bool{false, true} {
		a.Config.AllowPlaintext = allowed
		for ip, loopback := range map[string]bool{"127.0.0.1": true, "::1": true, "10.0.0.5": false, "fe80::1": false} {
			_, err := a.Client(from(ip, AuthorizationKey, "bearer "+token))
			require.Equal(t, loopback || allowed, err == nil, "%s: %v", ip, err)
			_, err = a.Peer(from(ip, PeerProofKey, "proof"))
			require.Equal(t, loopback || allowed, err == nil, "%s: %v", ip, err)
			_, err = a.Peer(from(ip, PeerProofKey, "proof0"))
			require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err))
		}
	}
	for _, malformed := range [][]string{
		{AuthorizationKey, "Bearer " + token, AuthorizationKey, "Bearer " + token},
		{AuthorizationKey, "Basic " + token},
		{AuthorizationKey, token},
	} {
		_, err := a.Client(from("127.0.0.1", malformed...))
		require.Equal(t, kvdv1.ErrorDetail_REASON_UNAUTHENTICATED, rpcerr.ReasonOf(err), malformed)
	}
}

func TestWarnIfExposed(t *testing.T) {
	for ip, exposed := range map[string]bool{"127.0.0.1": false, "::1": false, "0.0.0.0": true, "10.0.0.5": true} {
		for _, mode := range []Mode{ModeOff, ModeTokens} {
			var log bytes.Buffer
			a := &Authenticator{Config: Config{Mode: mode, AllowPlaintext: true}}
			a.WarnIfExposed(slog.New(slog.NewTextHandler(&log, nil)), &net.TCPAddr{IP: net.ParseIP(ip)})
			require.Equal(t, exposed && mode == ModeTokens, log.Len() > 0, "%s %s", ip, mode)
		}
	}
}

func TestRights(t *testing.T) {
	tok := &meta.Token{Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{
		{Namespace: "r", Read: true}, {Namespace: "w", Write: true}, {Namespace: "rw", Read: true, Write: true},
		{Namespace: "a", Admin: true},
	}}}}
	for ns, want := range map[string]meta.Right{
		"r": meta.RightRead, "w": meta.RightWrite, "rw": meta.RightRead | meta.RightWrite,
		"a": meta.RightRead | meta.RightWrite | meta.RightAdmin, "": 0, "*": 0, "r.": 0, "R": 0,
	} {
		for _, r := range []meta.Right{meta.RightRead, meta.RightWrite, meta.RightAdmin} {
			require.Equal(t, want&r != 0, tok.Allows(r, ns), "%v in %q", r, ns)
		}
	}
	require.True(t, tok.AllowsAnywhere(meta.RightAdmin))
	require.False(t, Principal{Token: tok}.IsOperator(), "a namespace admin is not an operator")
	all := &meta.Token{
		Record: &kvdv1.TokenRecord{Info: &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{{Namespace: "*", Write: true}}}},
	}
	require.True(t, all.Allows(meta.RightWrite, "x"))
	require.False(t, all.Allows(meta.RightRead, "x"))
}

// noPeers implements Members for a node that is alone in its cluster.
type noPeers struct{}

func (noPeers) Hosts() []string             { return nil }
func (noPeers) Identity() *datadir.Identity { return &datadir.Identity{} }
