package cloud

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHubTokenSources(t *testing.T) {
	const (
		dir    = ".cache/huggingface/"
		stored = "[oauth-ann]\nhf_token = of-ann\nexpires_at = 1\n\n[oauth-bob]\nhf_token = of-bob\n"
	)
	for name, c := range map[string]struct{ file, variables, want, refusal string }{
		"none":             {},
		"file":             {file: "saved\n", want: "saved"},
		"file of Windows":  {file: "\uFEFFsaved\r\n", want: "saved"},
		"variable":         {file: "saved", variables: "HF_TOKEN=set\r", want: "set"},
		"variable in path": {file: "saved", variables: "HF_HOME=$HOME/" + dir, want: "saved"},
		"profile":          {file: "saved", variables: "HF_TOKEN=set,HF_PROFILE=bob", want: "of-bob"},
		"unknown profile":  {file: "saved", variables: "HF_PROFILE=ann.b", refusal: "HF_PROFILE"},
		"no profiles":      {variables: "HF_TOKEN=set,HF_PROFILE=ann,HF_HOME=~/none", refusal: "HF_PROFILE"},
		"exchange":         {variables: "HF_TOKEN=set,HF_OIDC_RESOURCE=org/name", refusal: "HF_OIDC_RESOURCE"},
		"UTF-16":           {file: inUTF16(secret), refusal: "token is not UTF-8"},
		"assignment":       {file: "export HF_TOKEN=" + secret, refusal: "token must hold only the token"},
		"quotes":           {variables: `HF_TOKEN="` + secret + `"`, refusal: "HF_TOKEN must hold only the token"},
	} {
		t.Run(name, func(t *testing.T) {
			write := useHome(t)
			write(dir+"token", c.file)
			write(dir+"stored_tokens", stored)
			setVariables(t, c.variables)
			_, err := Resolve("hf://org/name?anonymous=true")
			require.NoError(t, err)
			a, err := Resolve("hf://org/name")
			if c.refusal != "" {
				require.ErrorContains(t, err, c.refusal)
				require.NotContains(t, err.Error(), secret)
				return
			}
			require.NoError(t, err)
			credentials, err := a.Credentials.Get(t.Context())
			require.NoError(t, err)
			require.Equal(t, c.want, credentials.Token)
		})
	}
}

func TestGoogleCredentialFiles(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		// The server is also the host's metadata service, whose requests have no refresh token.
		fmt.Fprintf(w, `{"access_token": %q, "expires_in": 3600}`, cmp.Or(r.FormValue("refresh_token"), "host"))
	}))
	defer server.Close()
	fileOf := func(account string) string {
		return fmt.Sprintf("{\r\n\"type\": \"authorized_user\", \"refresh_token\": %q, \"token_uri\": %q}\r\n",
			account, server.URL)
	}
	const (
		file  = "lab/application_default_credentials.json"
		named = "GOOGLE_APPLICATION_CREDENTIALS=~/" + file
	)
	for name, c := range map[string]struct{ text, variables, want, refusal string }{
		"usual file":      {text: fileOf("lab"), want: "usual"},
		"other directory": {text: fileOf("lab"), variables: "CLOUDSDK_CONFIG=~/lab", want: "lab"},
		"empty directory": {text: fileOf("lab"), variables: "CLOUDSDK_CONFIG=~/empty", want: "host"},
		"byte-order mark": {text: "\uFEFF" + fileOf("lab"), variables: named, want: "lab"},
		"UTF-16":          {text: inUTF16(fileOf("lab")), variables: named, refusal: file + " is not UTF-8"},
		"curly quotes":    {text: "{“type”: “" + secret + "”}", variables: named, refusal: file + " is not a JSON file"},
	} {
		t.Run(name, func(t *testing.T) {
			write := useHome(t)
			t.Setenv("GCE_METADATA_HOST", server.Listener.Addr().String())
			write(".config/gcloud/application_default_credentials.json", fileOf("usual"))
			write(file, c.text)
			setVariables(t, c.variables)
			a, err := Resolve("gs://bucket")
			if c.refusal != "" {
				require.ErrorContains(t, err, c.refusal)
				require.NotContains(t, err.Error(), secret)
				return
			}
			require.NoError(t, err)
			credentials, err := a.Credentials.Get(t.Context())
			require.NoError(t, err)
			require.Equal(t, c.want, credentials.Token)
		})
	}
}

func TestAzureVariablesFromAFile(t *testing.T) {
	for _, variables := range []string{
		`AZURE_STORAGE_CONNECTION_STRING="AccountName=lab;SharedAccessSignature=sig=1;EndpointSuffix=core.windows.net"`,
		"AZURE_STORAGE_ACCOUNT_NAME=lab\r,AZURE_STORAGE_SAS_TOKEN='sig=1'\r",
	} {
		isolate(t)
		setVariables(t, variables)
		a, err := Resolve("az://container")
		require.NoError(t, err)
		require.Equal(t, []string{"https://lab.blob.core.windows.net", "sig=1"}, []string{a.Endpoint, a.Azure.Signature})
	}
}
