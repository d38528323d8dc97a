"""Small parts that several directories share, and that need no agent."""
