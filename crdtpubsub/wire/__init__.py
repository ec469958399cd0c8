"""The protocol messages (`messages`) and their encoding as bytes (`codec`)."""
