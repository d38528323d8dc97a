package cloud

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

// namedCredentials puts a name into the Authorization header of any provider.
type namedCredentials string

func (c namedCredentials) Get(context.Context) (Credentials, error) {
	return Credentials{ID: string(c), Secret: "x", Token: string(c)}, nil
}

func (namedCredentials) Reload() {}

// remoteDriver resolves a URL with the given variables, and returns a driver as another process would open it.
func remoteDriver(t *testing.T, url string, variables map[string]string) origin.Driver {
	isolate(t)
	for _, name := range []string{"NO_PROXY", "no_proxy", CertFileVariable, CertDirVariable} {
		t.Setenv(name, "")
	}
	for name, value := range variables {
		t.Setenv(name, value)
	}
	resolved, err := Resolve(url)
	require.NoError(t, err)
	for name := range variables {
		t.Setenv(name, "")
	}
	message, err := json.Marshal(resolved.Settings)
	require.NoError(t, err)
	a := Access{Credentials: namedCredentials("client"), Classifier: &origin.Classifier{}}
	require.NoError(t, json.Unmarshal(message, &a.Settings))
	store, err := a.NewStore(url)
	require.NoError(t, err)
	return driverOf(t, store)
}

func TestAccessCarriesTheEnvironment(t *testing.T) {
	for _, test := range []struct{ scheme, variable, format, caVariable string }{
		{scheme: "s3", variable: "AWS_ENDPOINT_URL", format: "%s", caVariable: "AWS_CA_BUNDLE"},
		{scheme: "s3", variable: "AWS_ENDPOINT_URL_S3", format: "%s", caVariable: CertFileVariable},
		{scheme: "gs", variable: "STORAGE_EMULATOR_HOST", format: "%s", caVariable: CertFileVariable},
		{
			scheme:     "az",
			variable:   "AZURE_STORAGE_CONNECTION_STRING",
			format:     "AccountName=account;BlobEndpoint=%s",
			caVariable: CertFileVariable,
		},
		{scheme: "hf", variable: "HF_ENDPOINT", format: "%s", caVariable: CertFileVariable},
	} {
		t.Run(test.variable, func(t *testing.T) {
			var last atomic.Pointer[http.Request]
			answer := missingKey[test.scheme]
			handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				last.Store(r)
				answer.write(w, test.scheme)
			})
			read := func(endpoint, name, value string) error {
				variables := map[string]string{test.variable: fmt.Sprintf(test.format, endpoint), name: value}
				d := remoteDriver(t, test.scheme+"://org/name?anonymous=false", variables)
				_, _, err := d.Read(t.Context(), origin.Range{Key: "key", Length: 1})
				return err
			}

			server := httptest.NewTLSServer(handler)
			defer server.Close()
			ca := filepath.Join(t.TempDir(), "ca")
			block := &pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}
			require.NoError(t, os.WriteFile(ca, pem.EncodeToMemory(block), 0o600))
			require.ErrorIs(t, read(server.URL, test.caVariable, ""), origin.ErrUnavailable)
			require.ErrorIs(t, read(server.URL, test.caVariable, ca), origin.ErrNotFound)
			require.Contains(t, last.Load().Header.Get("Authorization"), "client")
			require.ErrorIs(t, read(server.URL, test.caVariable, ""), origin.ErrUnavailable)

			proxy := httptest.NewServer(handler)
			defer proxy.Close()
			require.Error(t, read("https://store.invalid", "HTTPS_PROXY", proxy.URL))
			require.Equal(t, "store.invalid:443", last.Load().Host)
		})
	}
}

func TestRejectedCredentialsHaveTheirOwnError(t *testing.T) {
	for scheme, expired := range map[string]reply{
		"s3": {400, "ExpiredToken"},
		"gs": {401, "authError"},
		"az": {401, "InvalidAuthenticationInfo"},
		"hf": {401, "RepoNotFound"},
	} {
		s := startScriptedStore(t, scheme)
		d := driverAt(t, s.url)
		for _, r := range []reply{expired, missingKey[scheme], expired, {403, ""}, {503, ""}} {
			s.reply.Store(&r)
			_, err := d.Stat(t.Context(), "key")
			if r == expired {
				require.ErrorIs(t, err, origin.ErrCredentials, scheme)
			} else {
				require.NotErrorIs(t, err, origin.ErrCredentials, scheme)
			}
		}
	}
}
