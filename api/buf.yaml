# The rules of `make breaking`. Names count too, because internal/sdk/admin and kvctl's JSON expose them.
version: v2
breaking:
  use: [PACKAGE]
