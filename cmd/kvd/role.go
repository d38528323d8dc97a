package main

import (
	"errors"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// roleValue is the value of --role. It implements pflag.Value.
type roleValue kvdv1.Role

func (r *roleValue) Set(s string) error {
	switch s {
	case "server":
		*r = roleValue(kvdv1.Role_ROLE_SERVER)
	case "cache":
		*r = roleValue(kvdv1.Role_ROLE_CACHE)
	default:
		return errors.New("must be server or cache")
	}
	return nil
}

func (r *roleValue) String() string {
	if kvdv1.Role(*r) == kvdv1.Role_ROLE_CACHE {
		return "cache"
	}
	return "server"
}

func (*roleValue) Type() string { return "string" }
