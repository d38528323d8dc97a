package storeenv

import (
	"cmp"
	"net/url"
	"strings"
)

// An AzureAccount describes a storage account. Any field may be empty.
type AzureAccount struct {
	Account   string
	Endpoint  string
	Key       string
	Signature string // a shared access signature
}

// Azure reads the variables of fsspec and of the Azure CLI.
func (e Env) Azure() AzureAccount {
	// Docker passes on the quotes in a file of variables, and a shell the line endings of Windows.
	get := func(name string) string { return strings.Trim(e(name), "\"' \t\r\n") }
	if text := get("AZURE_STORAGE_CONNECTION_STRING"); text != "" {
		return parseConnectionString(text)
	}
	return AzureAccount{
		Account:   cmp.Or(get("AZURE_STORAGE_ACCOUNT_NAME"), get("AZURE_STORAGE_ACCOUNT")),
		Key:       cmp.Or(get("AZURE_STORAGE_ACCOUNT_KEY"), get("AZURE_STORAGE_KEY")),
		Signature: get("AZURE_STORAGE_SAS_TOKEN"),
	}
}

func parseConnectionString(text string) AzureAccount {
	fields := map[string]string{}
	for field := range strings.SplitSeq(text, ";") {
		name, value, _ := strings.Cut(strings.TrimSpace(field), "=")
		fields[strings.ToLower(name)] = value
	}
	s := AzureAccount{
		Account:   fields["accountname"],
		Endpoint:  fields["blobendpoint"],
		Key:       fields["accountkey"],
		Signature: fields["sharedaccesssignature"],
	}
	if u, err := url.Parse(s.Endpoint); err == nil && s.Account == "" {
		s.Account, _, _ = strings.Cut(u.Hostname(), ".")
	}
	if suffix := fields["endpointsuffix"]; suffix != "" && s.Endpoint == "" {
		s.Endpoint = cmp.Or(fields["defaultendpointsprotocol"], "https") + "://" + s.Account + ".blob." + suffix
	}
	return s
}

// URL returns the endpoint of the account's blobs, or "" if a names no account.
func (a AzureAccount) URL() string {
	if a.Endpoint != "" || a.Account == "" {
		return a.Endpoint
	}
	return "https://" + a.Account + ".blob.core.windows.net"
}
