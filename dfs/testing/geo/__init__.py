"""Simulations of mirrors and active-active sites."""
