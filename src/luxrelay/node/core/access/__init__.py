"""Authentication and authorization: tokens, JWTs, scopes and the topics of end users."""
