"""What tests of several packages share: small models, forked agents, real servers, and network namespaces."""
