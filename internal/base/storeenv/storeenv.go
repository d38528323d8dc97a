// Package storeenv finds the endpoint of the object store that a process's environment names.
//
// A URL such as s3://bucket/key does not say which service has the bucket. The client of a cluster uses
// this package to check that it means the same service as the nodes, without linking the providers' SDKs.
package storeenv

import (
	"cmp"
	"net/url"
	"os/user"
	"path/filepath"
	"regexp"
	"strings"
)

// An Env returns the value of an environment variable, like [os.Getenv]. The Python package passes its
// agent only the variables that are listed in _agent/process.py.
type Env func(name string) string

// Endpoint returns the URL of the service that the environment names for a URL scheme, or "" if it names none.
func (e Env) Endpoint(scheme string) string {
	switch scheme {
	case "s3":
		profile, err := e.AWSProfile("")
		if err != nil { // which Check reports
			return cmp.Or(e("AWS_ENDPOINT_URL_S3"), e("AWS_ENDPOINT_URL"))
		}
		return profile.Endpoint
	case "gs":
		return withScheme(strings.TrimSuffix(e("STORAGE_EMULATOR_HOST"), "/"))
	case "az":
		return e.Azure().URL()
	case "hf":
		return e("HF_ENDPOINT")
	}
	return ""
}

// Check returns an error if Endpoint cannot tell which service the environment names for a URL scheme,
// because a file is invalid.
func (e Env) Check(scheme string) error {
	if scheme != "s3" {
		return nil
	}
	_, err := e.AWSProfile("")
	return err
}

var pathVariable = regexp.MustCompile(`\$(\w+|\{\w+\})`)

// ExpandPath replaces the variables and a leading ~ in a path, as the providers' libraries for Python do.
// No shell has done that if the path was set in a Dockerfile or a systemd unit.
func (e Env) ExpandPath(path string) string {
	path = pathVariable.ReplaceAllStringFunc(path, func(variable string) string {
		return cmp.Or(e(strings.Trim(variable, "${}")), variable)
	})
	first, rest, _ := strings.Cut(path, "/")
	name, isHome := strings.CutPrefix(first, "~")
	if !isHome {
		return path
	}
	if name == "" && e("HOME") != "" {
		return filepath.Join(e("HOME"), rest)
	}
	account, err := user.Current()
	if name != "" {
		account, err = user.Lookup(name)
	}
	if err != nil {
		return path
	}
	return filepath.Join(account.HomeDir, rest)
}

func withScheme(endpoint string) string {
	if endpoint == "" || strings.Contains(endpoint, "://") {
		return endpoint
	}
	return "http://" + endpoint
}

var (
	publicHosts  = map[string]string{"s3": "s3.amazonaws.com", "gs": "storage.googleapis.com", "hf": "huggingface.co"}
	defaultPorts = map[string]string{"http": ":80", "https": ":443"}
	// amazonHost matches the regional, FIPS, accelerated, dual-stack and VPC endpoints of Amazon S3.
	amazonHost = regexp.MustCompile(
		`(^|\.)s3(-fips|-accelerate)?(\.dualstack)?([.-][a-z]{2}(-[a-z]+)+-\d)?(\.vpce)?\.amazonaws\.com(\.cn)?$`)
)

// Canonical returns the form in which the endpoints for a URL scheme are compared and shown: a host and
// a path, without credentials. An empty endpoint stands for the provider's public service.
func Canonical(scheme, endpoint string) string {
	u, err := url.Parse(withScheme(endpoint))
	if err != nil {
		return "an invalid endpoint" // its text may contain a secret
	}
	host := strings.TrimSuffix(strings.ToLower(u.Host), defaultPorts[u.Scheme])
	if endpoint == "" || (scheme == "s3" && amazonHost.MatchString(host)) {
		return publicHosts[scheme]
	}
	return host + strings.TrimRight(u.Path, "/")
}
