package auth

import (
	"context"
	"encoding/base64"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/test/framework/issuer"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	refused  = kvdv1.ErrorDetail_REASON_UNAUTHENTICATED
	tryAgain = kvdv1.ErrorDetail_REASON_NOT_READY
)

func loadIssuer(s *issuer.Server, disk vfs.FS) *Issuer {
	cfg := IssuerConfig{URL: s.URL, CredentialsDir: s.Dir, Audience: "kvd"}
	i := NewIssuer(cfg, disk, "", slog.New(slog.DiscardHandler))
	i.load()
	return i
}

func requireAccepted(t *testing.T, i *Issuer, token string) {
	t.Helper()
	account, err := i.Verify(token, time.Now())
	require.NoError(t, err)
	require.Equal(t, "team/trainer", account)
}

func requireReason(t *testing.T, i *Issuer, token string, want kvdv1.ErrorDetail_Reason) {
	t.Helper()
	_, err := i.Verify(token, time.Now())
	require.Equal(t, want, rpcerr.ReasonOf(err), "%v", err)
}

func TestIssuerRefusesBadTokens(t *testing.T) {
	s := issuer.Start(t)
	i := loadIssuer(s, vfs.NewMem())
	require.NoError(t, i.refresh(t.Context()))
	expiry := time.Now().Add(time.Hour)
	claims := issuer.Claims("team/trainer", expiry)
	good := issuer.Sign(t, s.Key(), claims)
	requireAccepted(t, i, good)

	changed := func(change func(*jwt.Claims)) string {
		c := claims
		change(&c)
		return issuer.Sign(t, s.Key(), c)
	}
	forger := issuer.NewKey(t)
	forger.KeyID = s.Key().KeyID
	symmetric := jose.JSONWebKey{Key: make([]byte, 32), KeyID: forger.KeyID, Algorithm: string(jose.HS256)}
	parts := strings.Split(good, ".")
	unsigned := base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none","kid":"` + forger.KeyID + `"}`))
	otherClaims := strings.Split(s.Token("kube-system/admin", expiry), ".")[1]
	for name, token := range map[string]string{
		"forged":         issuer.Sign(t, forger, claims),
		"symmetric":      issuer.Sign(t, symmetric, claims),
		"unsigned":       unsigned + "." + parts[1] + ".",
		"altered":        parts[0] + "." + otherClaims + "." + parts[2],
		"garbage":        "a.b.c",
		"other audience": changed(func(c *jwt.Claims) { c.Audience = jwt.Audience{"https://kubernetes.default.svc"} }),
		"no audience":    changed(func(c *jwt.Claims) { c.Audience = nil }),
		"other issuer":   changed(func(c *jwt.Claims) { c.Issuer = "https://elsewhere" }),
		"expired":        changed(func(c *jwt.Claims) { c.Expiry = jwt.NewNumericDate(time.Now().Add(-time.Hour)) }),
		"eternal":        changed(func(c *jwt.Claims) { c.Expiry = nil }),
		"early":          changed(func(c *jwt.Claims) { c.NotBefore = jwt.NewNumericDate(expiry) }),
		"user":           changed(func(c *jwt.Claims) { c.Subject = "team:trainer" }),
	} {
		t.Run(name, func(t *testing.T) {
			requireReason(t, i, token, refused)
			requireReason(t, i, token, refused) // now it may be remembered
		})
	}
	_, err := i.Verify(good, expiry.Add(2*time.Minute))
	require.Equal(t, refused, rpcerr.ReasonOf(err), "a remembered token expires too")
}

func TestIssuerFollowsRotation(t *testing.T) {
	s := issuer.Start(t)
	i := loadIssuer(s, vfs.NewMem())
	require.NoError(t, i.refresh(t.Context()))
	expiry := time.Now().Add(time.Hour)
	old := s.Token("team/trainer", expiry)
	s.AddKey()
	rotated := s.Token("team/trainer", expiry)
	foreign := issuer.Sign(t, issuer.NewKey(t), issuer.Claims("team/trainer", expiry))
	requireReason(t, i, rotated, tryAgain)
	requireReason(t, i, foreign, tryAgain)
	require.Len(t, i.wanted, 1)

	require.NoError(t, i.refresh(t.Context()))
	requireAccepted(t, i, old)
	requireAccepted(t, i, rotated)
	requireReason(t, i, foreign, refused)

	s.WithdrawOldKeys()
	require.NoError(t, i.refresh(t.Context()))
	requireReason(t, i, old, tryAgain)
	require.NoError(t, i.refresh(t.Context()))
	requireReason(t, i, old, refused)
}

func TestIssuerOutlastsOutageAndRestart(t *testing.T) {
	s, disk := issuer.Start(t), vfs.NewMem()
	require.NoError(t, loadIssuer(s, disk).refresh(t.Context()))
	expiry := time.Now().Add(time.Hour)
	known := s.Token("team/trainer", expiry)
	s.SetDown(true)
	s.AddKey()
	rotated := s.Token("team/trainer", expiry)

	i := loadIssuer(s, disk)
	requireReason(t, i, rotated, tryAgain)
	require.Error(t, i.refresh(t.Context()))
	require.Contains(t, i.Fault(), "503")
	requireAccepted(t, i, known)
	requireReason(t, i, rotated, tryAgain)

	s.SetDown(false)
	require.NoError(t, i.refresh(t.Context()))
	require.Empty(t, i.Fault())
	requireAccepted(t, i, rotated)

	// The saved keys are not those of another cluster.
	requireReason(t, loadIssuer(issuer.Start(t), disk), known, tryAgain)
}

func TestIssuerOutlastsHungServer(t *testing.T) {
	s := issuer.Start(t)
	i := loadIssuer(s, vfs.NewMem())
	require.NoError(t, i.refresh(t.Context()))
	hung, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { _ = hung.Close() }()
	i.cfg.URL = "https://" + hung.Addr().String()

	ctx, giveUp := context.WithCancel(t.Context())
	defer giveUp()
	result := make(chan error, 1)
	go func() { result <- i.refresh(ctx) }()
	conn, err := hung.Accept()
	require.NoError(t, err)
	defer func() { _ = conn.Close() }()

	expiry := time.Now().Add(time.Hour)
	requireAccepted(t, i, s.Token("team/trainer", expiry))
	s.AddKey()
	requireReason(t, i, s.Token("team/trainer", expiry), tryAgain)

	giveUp()
	require.Error(t, <-result)
	require.NotEmpty(t, i.Fault())
	require.NoError(t, conn.SetDeadline(time.Now().Add(testutil.WaitTimeout)))
	_, err = io.Copy(io.Discard, conn)
	require.NoError(t, err, "each attempt must close its connection")
}
