package s3gateway

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestServiceAccount(t *testing.T) {
	t.Parallel()
	testutil.Slow(t) // the SDK checks its token file once a second
	c := startCluster(t, true)
	_, err := c.admin.GrantAccount(t.Context(), "team/job", admin.Grant{Namespace: "store", Read: true, Write: true})
	require.NoError(t, err)
	token := c.issuer.Token("team/job", time.Now().Add(time.Hour))
	c.config.Token, c.config.TokenFile = "", filepath.Join(t.TempDir(), "token")
	testutil.ReplaceFile(t, c.config.TokenFile, []byte(token))
	sidecar := c.serve(t, Config{Keyring: keyring(t, token, "")})
	require.NoError(t, sidecar.put("store", "key", []byte("value")))
	requireCode(t, "AccessDenied", sidecar.put("default", "key", nil))

	restarted := keyring(t, token, "")
	fresh, _ := restarted.Credentials()
	require.NotEqual(t, sidecar.credentials, fresh)
	restarted.Reuse(sidecar.credentials.SecretKey)
	c.serve(t, Config{Keyring: restarted}).as(sidecar.credentials).requireObject("store", "key", []byte("value"))

	testutil.ReplaceFile(t, c.config.TokenFile, []byte(c.issuer.Token("team/job", time.Now().Add(-time.Hour))))
	testutil.Eventually(t, "the gateway uses the new token", func() bool {
		// A put would use the open stream, which outlives its token.
		_, err := sidecar.ListObjectsV2(t.Context(), &s3.ListObjectsV2Input{Bucket: aws.String("store")})
		return err != nil
	})
}

func TestSharedGateway(t *testing.T) {
	t.Parallel()
	c := startCluster(t, true)
	ctx := t.Context()
	shared := c.serve(t, Config{Keyring: keyring(t, "", gatewayKey)})
	as := func(token, key string) *endpoint {
		credentials, ok := keyring(t, token, key).Credentials()
		require.True(t, ok)
		require.LessOrEqual(t, len(credentials.AccessKey), 128)
		return shared.as(credentials)
	}
	c.create(t, admin.NamespaceSpec{Name: "mine"})
	text, token, err := c.admin.CreateToken(ctx, admin.TokenSpec{Name: "job", Grants: []admin.Grant{
		{Namespace: "cache", Read: true}, {Namespace: "default", Read: true}, {Namespace: "mine", Read: true, Write: true},
	}})
	require.NoError(t, err)
	root, job := as(c.config.Token, gatewayKey), as(text, gatewayKey)
	value := []byte("value")
	require.NoError(t, root.put("store", "key", value))
	require.NoError(t, root.put("default", "key", value))
	c.objects.Put("key", value)
	listing, err := c.dial(t, "cache").Listing(ctx, nil)
	require.NoError(t, err)

	// The credentials have the token's rights.
	require.NoError(t, job.put("mine", "key", value))
	job.requireObject("default", "key", value)
	requireCode(t, "AccessDenied", job.put("default", "key", nil))
	_, err = job.get("store", "key")
	requireCode(t, "AccessDenied", err)
	_, err = job.CopyObject(ctx, &s3.CopyObjectInput{
		Bucket: aws.String("mine"), Key: aws.String("stolen"), CopySource: aws.String("store/key"),
	})
	requireCode(t, "AccessDenied", err)
	buckets, err := job.ListBuckets(ctx, nil)
	require.NoError(t, err)
	require.Len(t, buckets.Buckets, 3)

	// An access key is of no use without its secret key, or at another gateway.
	_, err = shared.as(Credentials{root.credentials.AccessKey, job.credentials.SecretKey}).get("store", "key")
	requireCode(t, "SignatureDoesNotMatch", err)
	for _, other := range []*endpoint{as(text, strings.ToUpper(gatewayKey)), as(text, ""), shared.as(openCredentials)} {
		_, err = other.get("mine", "key")
		requireCode(t, "InvalidAccessKeyId", err)
	}

	presigned, err := s3.NewPresignClient(job.Client).PresignGetObject(ctx, &s3.GetObjectInput{
		Bucket: aws.String("mine"), Key: aws.String("key"),
	})
	require.NoError(t, err)
	require.NotContains(t, presigned.URL, text[len(text)-64:])
	link, err := http.NewRequestWithContext(ctx, "GET", presigned.URL, nil)
	require.NoError(t, err)

	// A link that allows one upload cannot be turned into a copy.
	upload, err := s3.NewPresignClient(root.Client).PresignPutObject(ctx, &s3.PutObjectInput{
		Bucket: aws.String("mine"), Key: aws.String("stolen"),
	})
	require.NoError(t, err)
	altered, err := http.NewRequestWithContext(ctx, "PUT", upload.URL, nil)
	require.NoError(t, err)
	altered.Header.Set("X-Amz-Copy-Source", "store/key")
	_, body := send(t, altered)
	require.Contains(t, body, codeElement("AccessDenied"))

	// Revocation ends all access, including to what the gateway has cached.
	view := "/cache--at-" + listing.Revision()
	requests := []*http.Request{link}
	for _, path := range []string{
		"/", "/mine", "/mine/key", "/mine?location", "/cache", "/cache/key", view, view + "/key",
	} {
		requests = append(requests, job.request(time.Now(), "GET", path, nil))
	}
	requests = append(requests, job.request(time.Now(), "HEAD", view+"/key", nil))
	for _, req := range requests {
		status, body := send(t, req)
		require.Equal(t, http.StatusOK, status, "%s: %s", req.URL, body)
	}
	require.NoError(t, c.admin.RevokeToken(ctx, token.ID))
	for _, req := range requests {
		testutil.Eventually(t, req.URL.Path+" to be denied", func() bool {
			status, _ := send(t, req)
			return status == http.StatusForbidden
		})
	}
	root.requireObject("mine", "key", value)
}

func TestOpenGatewayAcceptsAnyCredentials(t *testing.T) {
	t.Parallel()
	e := startCluster(t, false).serve(t, Config{})
	stranger := e.as(Credentials{"AKIAEXAMPLE", "unknown"})
	require.NoError(t, stranger.put("store", "key", []byte("value")))
	_, body := send(t,
		stranger.request(time.Now(), "PUT", "/store/key", []byte("other"), "X-Amz-Content-Sha256", strings.Repeat("0", 64)))
	require.Contains(t, body, codeElement("XAmzContentSHA256Mismatch"))
	e.requireObject("store", "key", []byte("value"))
}

func TestOpenGatewayRefusesWebPages(t *testing.T) {
	t.Parallel()
	e := startCluster(t, false).serve(t, Config{AllowedHosts: []string{"s3.example"}})
	status := func(method, host, origin string) int {
		req, err := http.NewRequestWithContext(t.Context(), method, "http://"+e.addr+"/store/key", nil)
		require.NoError(t, err)
		req.Host = host
		req.Header.Set("Origin", origin)
		req.Header.Set("X-Forwarded-Host", "localhost")
		status, _ := send(t, req)
		return status
	}
	for _, method := range []string{"PUT", "GET"} {
		require.Equal(t, http.StatusForbidden, status(method, "evil.example", ""))
		require.Equal(t, http.StatusForbidden, status(method, e.addr, "http://evil.example"))
		require.Equal(t, http.StatusOK, status(method, "s3.example:7480", ""))
		require.Equal(t, http.StatusOK, status(method, "kvd-s3.ml.svc", ""))
	}
}

// A gateway without a token has no rights of its own to lend.
func TestOpenGatewayOfSecuredCluster(t *testing.T) {
	t.Parallel()
	_, err := startCluster(t, true).serve(t, Config{Keyring: keyring(t, "", "")}).get("store", "key")
	requireCode(t, "AccessDenied", err)
}

func TestNewKeyringRejects(t *testing.T) {
	for _, c := range [][2]string{
		{"secret", ""}, {"kvd__" + strings.Repeat("0", 64), ""}, {"kvd_root_00", ""}, {"", "password"},
	} {
		_, err := NewKeyring(c[0], c[1])
		require.Error(t, err, c)
	}
}
