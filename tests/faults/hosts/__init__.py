"""The chaos campaign for lost hosts, name servers and certificates, with default settings everywhere."""
