# refused: at '/global/imageRegistry'
global:
  imageRegistry: https://registry.example.com
