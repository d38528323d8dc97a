//go:build servers

package cloud

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/sas"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/ports"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func azuriteSignature(t *testing.T, permissions string) string {
	key, err := blob.NewSharedKeyCredential("account", azureTestKey)
	require.NoError(t, err)
	signed, err := sas.AccountSignatureValues{
		ExpiryTime:    time.Now().UTC().Add(time.Hour),
		Permissions:   permissions,
		ResourceTypes: "sco",
	}.SignWithSharedKey(key)
	require.NoError(t, err)
	return signed.Encode()
}

// Azurite has no versions. TestAzureConformance covers those with a fake.
func TestServerAzurite(t *testing.T) {
	isolate(t)
	port, err := ports.Take("127.0.0.1", 1)
	require.NoError(t, err)
	server := exec.CommandContext(t.Context(), "azurite-blob",
		"--blobHost=127.0.0.1", fmt.Sprint("--blobPort=", port[0]),
		"--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck", "--silent")
	server.Dir = t.TempDir()
	server.Env = append(os.Environ(), "AZURITE_ACCOUNTS=account:"+azureTestKey+";other:b3RoZXI=")
	require.NoError(t, server.Start(), "make test-stores installs it")
	t.Cleanup(func() { _ = server.Wait() })
	host := fmt.Sprint("http://127.0.0.1:", port[0])
	endpoint := host + "/account"

	signature := azuriteSignature(t, "rwdlc")
	send := func(method, path, query string, header http.Header, data []byte) error {
		address := endpoint + "/" + escapePath(path) + "?" + query + signature
		req, err := http.NewRequestWithContext(t.Context(), method, address, bytes.NewReader(data))
		if err != nil {
			return err
		}
		req.Header = header
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		discard(resp.Body)
		if resp.StatusCode >= http.StatusMultipleChoices {
			return fmt.Errorf("%s %s: %s", method, path, resp.Status)
		}
		return nil
	}
	testutil.Eventually(t, "the container is created", func() bool {
		return send(http.MethodPut, "container", "restype=container&", http.Header{}, nil) == nil
	})
	put := func(key string, data []byte, a layout.Attributes) error {
		header := http.Header{"X-Ms-Blob-Type": {"BlockBlob"}}
		if a.ContentType != "" {
			header.Set("X-Ms-Blob-Content-Type", a.ContentType)
		}
		for name, value := range a.Headers {
			header.Set("X-Ms-Blob-"+name, value)
		}
		for name, value := range a.Metadata {
			header.Set("X-Ms-Meta-"+name, value)
		}
		return send(http.MethodPut, "container/"+key, "", header, data)
	}

	t.Run("connection string", func(t *testing.T) {
		connection := "AccountName=account;AccountKey=" + azureTestKey + ";BlobEndpoint=" + endpoint
		t.Setenv("AZURE_STORAGE_CONNECTION_STRING", connection)
		conform(t, subject{
			url:    "az://container",
			put:    put,
			remove: func(key string) error { return send(http.MethodDelete, "container/"+key, "", http.Header{}, nil) },
			archive: func(key string) error {
				header := http.Header{"X-Ms-Access-Tier": {"Archive"}}
				return send(http.MethodPut, "container/"+key, "comp=tier&", header, nil)
			},
			readOnly:   true,
			attributes: objectAttributes(nil),
			missingURL: "az://none",
			deniedURL:  "az://container?endpoint=" + host + "/other",
			defects: map[string]string{
				"names/backslash": "Azurite stores a backslash as a slash",
				"names/not-xml":   "Azurite cannot list such a name",
			},
		})
	})
	require.NoError(t, put("key", []byte(content), layout.Attributes{}))
	url := "abfs://container@account.dfs.core.windows.net?endpoint=" + endpoint
	for variable, value := range map[string]string{
		"AZURE_STORAGE_ACCOUNT_KEY": azureTestKey,
		"AZURE_STORAGE_KEY":         azureTestKey,
		"AZURE_STORAGE_SAS_TOKEN":   "?" + azuriteSignature(t, "rl"),
	} {
		t.Run(variable, func(t *testing.T) {
			t.Setenv(variable, value)
			o := open(t, url, "")
			require.NoError(t, o.Check(t.Context()))
			requireContent(t, o, "key", content)
		})
	}
	t.Run("signature that cannot list", func(t *testing.T) {
		t.Setenv("AZURE_STORAGE_SAS_TOKEN", azuriteSignature(t, "r"))
		err := open(t, url, "").Check(t.Context())
		require.ErrorIs(t, err, origin.ErrDenied)
		require.ErrorContains(t, err, "read and list")
	})
}
